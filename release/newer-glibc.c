// System call wrappers that glibc 2.17 lacks. Linking this file avoids a dependency on a newer glibc.
// A kernel without these calls returns ENOSYS, which the callers handle.

#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t pwritev2(int file, const struct iovec *parts, int count, off_t offset, int flags) {
  return syscall(SYS_pwritev2, file, parts, count, offset, 0L, flags);
}

ssize_t copy_file_range(int from, off_t *from_offset, int to, off_t *to_offset, size_t len, unsigned flags) {
  return syscall(SYS_copy_file_range, from, from_offset, to, to_offset, len, flags);
}
