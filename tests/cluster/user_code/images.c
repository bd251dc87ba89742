// The program of the test images. It is linked statically, so it needs nothing else of an image.
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

static int listen_on(const char *host, int port) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = inet_addr(host)};
    int door = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(door, (struct sockaddr *)&at, sizeof at) || listen(door, 9)) perror("bind"), exit(1);
    return door;
}

// Reads what a server on the loopback address says.
static void ask(int port, char *text) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = inet_addr("127.0.0.1")};
    int line = socket(AF_INET, SOCK_STREAM, 0);
    if (!connect(line, (struct sockaddr *)&at, sizeof at)) read(line, text, 31);
    close(line);
}

// Like nginx in front of a model server: two processes with fixed ports.
static void serve(const char *folder) {
    int back = listen_on("127.0.0.1", 9000), own = getpid();
    if (!fork()) {
        for (;;) {
            int caller = accept(back, 0, 0);
            dprintf(caller, "%d", own);
            close(caller);
        }
    }
    int door = listen_on("0.0.0.0", 8080);
    struct sockaddr_in at;
    socklen_t size = sizeof at;
    getsockname(door, (struct sockaddr *)&at, &size);
    for (;;) {
        char text[4096], behind[32] = "", outside[32] = "";
        int caller = accept(door, 0, 0);
        read(caller, text, sizeof text);
        ask(9000, behind);
        ask(atoi(getenv("OUTSIDE")), outside);
        dprintf(caller, "HTTP/1.1 %s\r\nConnection: close\r\n\r\n%s %s own=%d %s %s %d", getenv("STATUS"), getenv("VERSION"),
                folder, atoi(behind) == own, outside, inet_ntoa(at.sin_addr), ntohs(at.sin_port));
        shutdown(caller, SHUT_WR);
        while (read(caller, text, sizeof text) > 0);
        close(caller);
    }
}

// For transforms: repeats each body between $BEFORE and $AFTER. It is busy once, and never answers "hang".
static void echo(void) {
    static char body[1 << 21];
    int door = listen_on("0.0.0.0", 8080), requests = 0;
    for (;;) {
        char first[999] = "", line[999];
        int caller = accept(door, 0, 0), length = 0;
        FILE *stream = fdopen(caller, "r");
        fgets(first, sizeof first, stream);
        while (fgets(line, sizeof line, stream) && *line != '\r') sscanf(line, "content-length: %d", &length);
        fread(body, 1, length, stream);
        if (length == 4 && !memcmp(body, "hang", 4)) continue;
        int is_busy = *first == 'P' && !requests++;
        dprintf(caller, "HTTP/1.1 %d X\r\nConnection: close\r\nContent-Type: text/csv\r\n\r\n", is_busy ? 503 : 200);
        if (strstr(first, "/execution-parameters")) {
            dprintf(caller, "{\"BatchStrategy\": \"SINGLE_RECORD\", \"MaxPayloadInMB\": 1}");
        } else {
            dprintf(caller, "%s", getenv("BEFORE"));
            write(caller, body, length);
            dprintf(caller, "%s", getenv("AFTER"));
        }
        fclose(stream);
    }
}

// A job fails, and gives as the reason how it was started.
int main(int count, char **words) {
    char folder[4096];
    getcwd(folder, sizeof folder);
    if (getenv("SAGEMAKER_BATCH")) echo();
    if (!strcmp(words[count - 1], "serve")) serve(folder);
    if (!strcmp(words[count - 1], "driver")) {
        printf("%s %s", getenv("LD_LIBRARY_PATH"), getenv("PATH"));
        for (int at = 2; at < count - 1; at++) printf(" %d", !access(words[at], R_OK));
        return 0;
    }
    FILE *reason = fopen("/opt/ml/output/failure", "w");
    fprintf(reason, "<%s:", folder);
    for (int at = 0; at < count; at++) fprintf(reason, " %s%s", words[at], at && !access(words[at], R_OK) ? "!" : "");
    fprintf(reason, ">");
    return 1;
}
