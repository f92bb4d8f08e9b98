// A vDSO for x86-64 whose coarse clock is frozen. The server measures each client's share of the CPU with that clock, and
// would throttle the test's client for callgrind's slowness.

#include <sys/syscall.h>
#include <time.h>

int __vdso_getcpu(int *cpu) { return *cpu = 0; }

int __vdso_clock_gettime(clockid_t clock, struct timespec *time) {
  if (clock == CLOCK_MONOTONIC_COARSE) {
    *time = (struct timespec){1000, 0};
    return 0;
  }
  long result = SYS_clock_gettime;
  __asm__ volatile("syscall" : "+a"(result) : "D"(clock), "S"(time) : "rcx", "r11", "memory");
  return result;
}
