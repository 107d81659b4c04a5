/* A minimal gateway client, so that a benchmark measures the gateway and not the client.

   It reads commands from standard input, and answers each with one line:
     sync COUNT      synchronous calls           median, us
     stream COUNT    calls, 256 in flight        us per call
     large COUNT     round trips of 8 MiB        median, us
     idle COUNT      new clients that call once  the number of clients
   scripts/bench/gateway.py builds and runs it.
   Never   looks into a value; a call that fails ends it. */

#define _POSIX_C_SOURCE 199309L
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <zmq.h>

enum { WINDOW = 256, LARGE_BYTES = 8 << 20, WAIT_MS = 30000, COUNT_MAX = 100000 };

static void *context;
static const char *endpoint;
static char numbers[LARGE_BYTES];
static double samples[COUNT_MAX];

static void fail(const char *what) {
    fprintf(stderr, "%s: %s\n", what, zmq_strerror(zmq_errno()));
    exit(1);
}

static double now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static void *connected(void) {
    const int limit_ms = WAIT_MS;
    void *gateway = zmq_socket(context, ZMQ_DEALER);
    if (!gateway) fail("no socket");
    zmq_setsockopt(gateway, ZMQ_RCVTIMEO, &limit_ms, sizeof limit_ms);
    if (zmq_connect(gateway, endpoint)) fail(endpoint);
    return gateway;
}

/* Calls bench.same(1), or with 8 MiB of bytes as an array. */
static void begin(void *gateway, int number, int is_large) {
    char id[12];
    int id_bytes = snprintf(id, sizeof id, "%d", number);
    zmq_send(gateway, "ZR1", 3, ZMQ_SNDMORE);
    zmq_send(gateway, id, id_bytes, ZMQ_SNDMORE);
    zmq_send(gateway, "bench.same", 10, ZMQ_SNDMORE);
    if (!is_large) {
        zmq_send(gateway, "\x91\x01", 2, 0);
        return;
    }
    /* [extension 5, of 12 bytes: ["|u1", [LARGE_BYTES], buffer 0]] */
    zmq_send(gateway, "\x91\xc7\x0c\x05\x93\xa3|u1\x91\xce\x00\x80\x00\x00\x00", 16, ZMQ_SNDMORE);
    zmq_send(gateway, numbers, sizeof numbers, 0);
}

static void end(void *gateway) {
    int at = 0, more = 1;
    for (zmq_msg_t frame; more; at++) {
        zmq_msg_init(&frame);
        if (zmq_msg_recv(&frame, gateway, 0) < 0) fail("no answer");
        if (at == 2 && !memcmp(zmq_msg_data(&frame), "er", 2)) fail("an error came back");
        more = zmq_msg_more(&frame);
        zmq_msg_close(&frame);
    }
}

static int by_size(const void *one, const void *other) {
    double difference = *(const double *)one - *(const double *)other;
    return (difference > 0) - (difference < 0);
}

static double median_us(void *gateway, int count, int is_large) {
    for (int i = 0; i < count; i++) {
        double began = now_us();
        begin(gateway, i, is_large);
        end(gateway);
        samples[i] = now_us() - began;
    }
    qsort(samples, count, sizeof *samples, by_size);
    return samples[count / 2];
}

static double stream_us(void *gateway, int count) {
    double began = now_us();
    for (int sent = 0, ended = 0; ended < count; ended++) {
        for (; sent < count && sent - ended < WINDOW; sent++) begin(gateway, sent, 0);
        end(gateway);
    }
    return (now_us() - began) / count;
}

int main(int count, char **words) {
    char command[16];
    int number, idle = 0;
    if (count != 2) return 2;
    endpoint = words[1];
    context = zmq_ctx_new();
    zmq_ctx_set(context, ZMQ_MAX_SOCKETS, 10000);
    void *gateway = connected();
    while (scanf("%15s %d", command, &number) == 2 && number > 0 && number <= COUNT_MAX) {
        double found = 0;
        if (!strcmp(command, "sync")) found = median_us(gateway, number, 0);
        if (!strcmp(command, "large")) found = median_us(gateway, number, 1);
        if (!strcmp(command, "stream")) found = stream_us(gateway, number);
        if (!strcmp(command, "idle")) {
            for (int i = 0; i < number; i++, idle++) {
                void *one = connected();
                begin(one, 0, 0);
                end(one);
            }
            found = idle;
        }
        printf("%.3f\n", found);
        fflush(stdout);
    }
    return 0;
}
