// Stores its input in removed files that no process has open: their descriptors wait in a socket.
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>

int main(void) {
    static char part[1 << 20];
    int sockets[2];
    if (socketpair(AF_UNIX, SOCK_STREAM, 0, sockets)) return 1;
    while (fread(part, sizeof part, 1, stdin)) {
        FILE *file = fopen("/part", "w");
        if (!file || remove("/part") || !fwrite(part, sizeof part, 1, file)) return 1;
        int descriptor = fileno(file);
        union { struct cmsghdr head; char bytes[CMSG_SPACE(sizeof(int))]; } control = {
            .head = {.cmsg_len = CMSG_LEN(sizeof(int)), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS}};
        memcpy(CMSG_DATA(&control.head), &descriptor, sizeof(int));
        struct iovec data = {part, 1};
        struct msghdr message = {
            .msg_iov = &data, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
        if (sendmsg(sockets[0], &message, 0) < 0 || fclose(file)) return 1;
    }
}
