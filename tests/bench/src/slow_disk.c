// slow-disk MICROSECONDS|@FILE PROGRAM [ARGUMENTS]
//
// Runs a program each of whose flushes takes so much longer. The kernel stops the calls, so it does not matter how the
// program makes them: Go's have no library between that could be replaced. It needs no privilege.
//
// The process that was started becomes the program; a child of it lets the calls go on, one after the other.
//
// With @FILE, the microseconds are read from that file while a flush waits, so a test can make a disk slow, let it hang,
// and repair it. Flushes then wait side by side.

#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int fail(const char *what) {
    fprintf(stderr, "slow-disk: %s: %s\n", what, strerror(errno));
    return 1;
}

// Has the kernel ask at each flush from now on; gives the descriptor that it asks on.
static int ask_at_flushes(void) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, __NR_fdatasync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, __NR_fsync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {.len = sizeof code / sizeof *code, .filter = code};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) {
        return -1;
    }
    // As with a real disk, a signal must not interrupt the flush, or it would begin to wait anew. From Linux 5.19 on.
    const unsigned long uninterrupted = 1UL << 5;
    unsigned long flags = SECCOMP_FILTER_FLAG_NEW_LISTENER;
    long asked = syscall(__NR_seccomp, SECCOMP_SET_MODE_FILTER, flags | uninterrupted, &program);
    return (int)(asked >= 0 ? asked : syscall(__NR_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program));
}

// A message with room for one descriptor.
struct envelope {
    char byte;
    struct iovec piece;
    union {
        char bytes[CMSG_SPACE(sizeof(int))];
        struct cmsghdr align;
    } control;
    struct msghdr message;
};

static void prepare(struct envelope *e) {
    memset(e, 0, sizeof *e);
    e->piece = (struct iovec){&e->byte, 1};
    e->message.msg_iov = &e->piece;
    e->message.msg_iovlen = 1;
    e->message.msg_control = e->control.bytes;
    e->message.msg_controllen = sizeof e->control.bytes;
}

static int send_descriptor(int to, int descriptor) {
    struct envelope e;
    prepare(&e);
    struct cmsghdr *head = CMSG_FIRSTHDR(&e.message);
    head->cmsg_level = SOL_SOCKET;
    head->cmsg_type = SCM_RIGHTS;
    head->cmsg_len = CMSG_LEN(sizeof(int));
    memcpy(CMSG_DATA(head), &descriptor, sizeof(int));
    return sendmsg(to, &e.message, 0) == 1 ? 0 : -1;
}

static int receive_descriptor(int from) {
    struct envelope e;
    prepare(&e);
    if (recvmsg(from, &e.message, MSG_CMSG_CLOEXEC) != 1 || CMSG_FIRSTHDR(&e.message) == NULL) {
        return -1;
    }
    int descriptor;
    memcpy(&descriptor, CMSG_DATA(CMSG_FIRSTHDR(&e.message)), sizeof(int));
    return descriptor;
}

// The number in a file; 0 if there is none.
static long long read_delay(const char *path) {
    long long delay = 0;
    FILE *file = fopen(path, "r");
    if (file != NULL) {
        delay = fscanf(file, "%lld", &delay) == 1 ? delay : 0;
        fclose(file);
    }
    return delay;
}

static long long microseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000LL + now.tv_nsec / 1000;
}

static void release(int asked, __u64 flush) {
    struct seccomp_notif_resp go_on = {.id = flush, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    // The thread may be gone meanwhile.
    (void)ioctl(asked, SECCOMP_IOCTL_NOTIF_SEND, &go_on);
}

// Waits for as long as the file says, and while the flush is still there.
static void wait_by_file(int asked, __u64 flush, const char *path) {
    long long began = microseconds();
    while (microseconds() - began < read_delay(path) && ioctl(asked, SECCOMP_IOCTL_NOTIF_ID_VALID, &flush) == 0) {
        usleep(10000);
    }
}

// Lets each flush begin late, until the program is gone.
static int delay_flushes(int asked, const char *delay) {
    signal(SIGCHLD, SIG_IGN);
    for (;;) {
        struct pollfd ready = {.fd = asked, .events = POLLIN};
        if (poll(&ready, 1, -1) < 0 && errno != EINTR) {
            return 1;
        }
        if (ready.revents & (POLLHUP | POLLERR)) {
            return 0;
        }
        struct seccomp_notif flush;
        memset(&flush, 0, sizeof flush);
        if (ioctl(asked, SECCOMP_IOCTL_NOTIF_RECV, &flush) != 0) {
            continue;
        }
        if (delay[0] != '@') {
            usleep((useconds_t)strtoul(delay, NULL, 10));
            release(asked, flush.id);
        } else if (read_delay(delay + 1) == 0) {
            release(asked, flush.id);
        } else if (fork() == 0) {
            wait_by_file(asked, flush.id, delay + 1);
            release(asked, flush.id);
            _exit(0);
        }
    }
}

int main(int count, char **words) {
    int ends[2];
    if (count < 3) {
        fprintf(stderr, "slow-disk MICROSECONDS|@FILE PROGRAM [ARGUMENTS]\n");
        return 2;
    }
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0) {
        return fail("socketpair");
    }
    pid_t child = fork();
    if (child < 0) {
        return fail("fork");
    }
    if (child == 0) {
        close(ends[0]);
        int asked = receive_descriptor(ends[1]);
        return asked < 0 ? 1 : delay_flushes(asked, words[1]);
    }
    int asked = ask_at_flushes();
    if (asked < 0) {
        return fail("seccomp");
    }
    if (send_descriptor(ends[0], asked) != 0) {
        return fail("sendmsg");
    }
    execv(words[2], words + 2);
    return fail(words[2]);
}
