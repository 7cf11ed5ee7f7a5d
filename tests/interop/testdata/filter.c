/* Runs a command under a system call filter. The file that RULES names has the filter's rules, as calls of the macros
 * below. The first rule that matches decides. */
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#define ALLOW SECCOMP_RET_ALLOW
#define KILL SECCOMP_RET_KILL_PROCESS
#define FAIL(error) (SECCOMP_RET_ERRNO | (error))

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field)),
#define OTHERS(action) BPF_STMT(BPF_RET | BPF_K, action),
#define CALL(number, action) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1), OTHERS(action)
#define CALLS_FROM(number, action) BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, number, 0, 1), OTHERS(action)
#define SOCKETS(family, action) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, __NR_socket, 0, 4), LOAD(args[0]) CALL(family, action) LOAD(nr)

int main(int count, char **words) {
    struct sock_filter code[] = {
        LOAD(nr)
#include RULES
    };
    struct sock_fprog filter = {sizeof code / sizeof *code, code};
    struct rlimit no_core = {0, 0};
    if (count > 1 && !setrlimit(RLIMIT_CORE, &no_core) && !prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) &&
        !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter))
        execv(words[1], words + 1);
    perror("filter");
    return 2;
}
