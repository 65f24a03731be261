/* Prints the addresses that getaddrinfo returns for a name, in order, or the name of its error. */
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
    struct addrinfo *list;
    int error = getaddrinfo(argv[argc - 1], NULL, &hints, &list);
    if (error) {
        puts(error == EAI_AGAIN ? "EAI_AGAIN" : error == EAI_NONAME ? "EAI_NONAME" : "EAI_OTHER");
        return 0;
    }
    for (; list; list = list->ai_next) {
        char text[NI_MAXHOST];
        getnameinfo(list->ai_addr, list->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST);
        puts(text);
    }
    return 0;
}
