// Preloaded into the server under callgrind. It slows down the monotonic clock of the core's thread, and lets the test switch
// the counting on and off from within that thread, or advance that clock by a second. There must be only one core.
//
// The file $COMMAND_FILE holds one byte. The core executes it when it next reads the clock, and then resets it to '.'.

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

// A turn's 500 µs then last a second, which is enough for a batch under callgrind.
constexpr int SLOWDOWN = 2000;
constexpr long long NS_PER_S = 1'000'000'000;
constexpr size_t VDSO_BYTES_MAX = 1 << 16;

static volatile char *command;
static long long real_ns, shown_ns, divisor = 1;
static bool is_counting;

static bool is_core() {
  static thread_local enum { UNKNOWN, CORE, OTHER } thread;
  if (thread == UNKNOWN) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    thread = strncmp(name, "core-", 5) == 0 ? CORE : OTHER;
  }
  return thread == CORE;
}

static void execute(char letter) {
  switch (letter) {
    case 's': divisor = SLOWDOWN; break;
    case 't': shown_ns += NS_PER_S; break;
    case '+': CALLGRIND_START_INSTRUMENTATION; break;
    case '-': CALLGRIND_STOP_INSTRUMENTATION; break;
    case '0': is_counting = true; CALLGRIND_ZERO_STATS; break;
    case 'd': is_counting = false; CALLGRIND_DUMP_STATS; break;
  }
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, clock, time);
  if (clock != CLOCK_MONOTONIC || !is_core()) return result;
  long long now_ns = time->tv_sec * NS_PER_S + time->tv_nsec;
  if (!command) {
    command = mmap(nullptr, 1, PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("COMMAND_FILE"), O_RDWR), 0);
    real_ns = shown_ns = now_ns;
  }
  if (*command != '.') {
    execute(*command);
    *command = '.';
  }
  // Valgrind runs one thread at a time, and older versions keep their lock during io_uring_enter.
  if (!is_counting) syscall(SYS_sched_yield);
  shown_ns += (now_ns - real_ns) / divisor;
  real_ns = now_ns;
  *time = (struct timespec){shown_ns / NS_PER_S, shown_ns % NS_PER_S};
  return result;
}

unsigned long __getauxval(unsigned long type);

// rustix reads clocks through the vDSO instead of the C library. It gets the one in $VDSO_FILE; see vdso.c.
unsigned long getauxval(unsigned long type) {
  if (type != AT_SYSINFO_EHDR) return __getauxval(type);
  return (unsigned long)mmap(nullptr, VDSO_BYTES_MAX, PROT_READ | PROT_EXEC, MAP_PRIVATE, open(getenv("VDSO_FILE"), O_RDONLY), 0);
}
