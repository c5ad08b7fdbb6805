/* For LD_PRELOAD: delays PostgreSQL's reads of relation files by DELAY_US. A sequential read counts as read ahead. */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t preadv(int fd, const struct iovec *parts, int count, off_t offset) {
    static off_t next_offset[1024];
    off_t *expected = &next_offset[fd & 1023];

    if (offset != *expected) {
        char link[32], path[512] = "";

        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/base/"))
            usleep(DELAY_US);
    }
    ssize_t length = syscall(SYS_preadv, fd, parts, count, offset, 0);
    *expected = offset + length;
    return length;
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) {
    return preadv(fd, &(struct iovec){buffer, size}, 1, offset);
}
