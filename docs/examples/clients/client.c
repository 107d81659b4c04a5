#include <msgpack.h>
#include <zmq.h> /* Both bring what they need of the standard library. */

static void *context, *gateway;

static int dial(void) {
    const int options[][2] = {
        {ZMQ_IMMEDIATE, 1}, {ZMQ_SNDTIMEO, 5000}, {ZMQ_RCVTIMEO, 5000}, {ZMQ_LINGER, 0}};
    if (gateway) puts("no answer"), zmq_close(gateway);
    gateway = zmq_socket(context, ZMQ_DEALER);
    for (int i = 0; i < 4; i++) zmq_setsockopt(gateway, options[i][0], &options[i][1], sizeof(int));
    const char *key = getenv("GATEWAY_KEY"); /* A gateway on loopback may have none. */
    if (key) zmq_setsockopt(gateway, ZMQ_CURVE_SERVERKEY, key, 41);
    if (key) zmq_setsockopt(gateway, ZMQ_CURVE_PUBLICKEY, getenv("CALLER_KEY"), 41);
    if (key) zmq_setsockopt(gateway, ZMQ_CURVE_SECRETKEY, getenv("CALLER_SECRET"), 41);
    return zmq_connect(gateway, "tcp://127.0.0.1:7070");
}

/* Prints what a call brings; returns 0 if nothing has come. An array comes back in its place. */
static int call(const char *target, msgpack_sbuffer *packed, void *array, int size) {
    static char status[6], value[1 << 20], text[1 << 20];
    static msgpack_unpacked result;
    if (zmq_send(gateway, "ZR1", 3, ZMQ_SNDMORE) < 0) return dial(); /* Not connected. */
    zmq_send(gateway, "1", 1, ZMQ_SNDMORE);
    zmq_send(gateway, target, strlen(target), ZMQ_SNDMORE);
    zmq_send(gateway, packed->data, packed->size, array ? ZMQ_SNDMORE : 0);
    if (array) zmq_send(gateway, array, size, 0);
    do {
        if (zmq_recv(gateway, value, 3, 0) < 0) return dial(); /* No answer in 5 s. */
        zmq_recv(gateway, value, 1, 0);
        zmq_recv(gateway, memset(status, 0, sizeof status), sizeof status - 1, 0);
        int more, length = zmq_recv(gateway, value, sizeof value, 0);
        if (length > (int)sizeof value) return dial(); /* It is cut: make room for more. */
        msgpack_unpack_next(&result, value, length, NULL);
        for (size_t n = sizeof more; !zmq_getsockopt(gateway, ZMQ_RCVMORE, &more, &n) && more;)
            zmq_recv(gateway, array, size, 0);
        msgpack_object_print_buffer(text, sizeof text, result.data);
        printf("%s: %s %s\n", target, status, text);
    } while (*status == 'i'); /* An item of a generator: there is more. */
    return *status;
}

int main(void) {
    msgpack_sbuffer *packed = msgpack_sbuffer_new();
    msgpack_packer *arguments = msgpack_packer_new(packed, msgpack_sbuffer_write);
    context = zmq_ctx_new();
    dial();
    msgpack_pack_array(arguments, 1);
    msgpack_pack_str_with_body(arguments, "tea", 3);
    call("prices.quote?timeout=4", packed, NULL, 0); /* With a deadline, in seconds. */
    call("prices.history", packed, NULL, 0);
    call("prices.weight", packed, NULL, 0);
    double prices[] = {1.25, 3.5};
    msgpack_sbuffer_clear(packed);
    msgpack_pack_array(arguments, 1);
    msgpack_pack_ext_with_body(arguments, "\x93\xa3<f8\x91\x02\x00", 8, 5); /* ["<f8", [2], 0] */
    call("prices.scaled", packed, prices, sizeof prices);
    printf("%g %g\n", prices[0], prices[1]);
}
