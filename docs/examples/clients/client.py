"""A client of the gateway that needs no zray. See docs/guides/any-language.md."""

import os

import msgpack
import numpy
import zmq


def connected():
    socket = zmq.Context.instance().socket(zmq.DEALER)
    socket.immediate, socket.linger = True, 0
    socket.sndtimeo = socket.rcvtimeo = 5000
    if "GATEWAY_KEY" in os.environ:
        socket.curve_serverkey = os.environb[b"GATEWAY_KEY"]
        socket.curve_publickey = os.environb[b"CALLER_KEY"]
        socket.curve_secretkey = os.environb[b"CALLER_SECRET"]
    socket.connect("tcp://127.0.0.1:7070")
    return socket


def answers(target, arguments):
    global gateway
    buffers, status = [], b"item"

    def pack_array(value):
        buffers.append(numpy.ascontiguousarray(value))
        head = [value.dtype.str, value.shape, len(buffers) - 1]
        return msgpack.ExtType(5, msgpack.packb(head))

    def unpack_array(_five, head):
        dtype, shape, number = msgpack.unpackb(head)
        return numpy.frombuffer(buffers[number], dtype).reshape(shape)

    packed = msgpack.packb(arguments, default=pack_array)
    try:
        gateway.send_multipart([b"ZR1", b"1", target.encode(), packed, *buffers])
        while status == b"item":
            _version, _id, status, value, *buffers = gateway.recv_multipart()
            yield status, msgpack.unpackb(value, ext_hook=unpack_array, strict_map_key=False)
    finally:
        if status == b"item":  # Nothing for 5 s, or not read to the end: what still comes is lost.
            gateway.close()
            gateway = connected()


def call(target, *args, **kwargs):
    *_items, (status, value) = answers(target, kwargs or args)
    if status == b"error":
        raise RuntimeError(f"{value['type']}: {value['message']}")
    return value


gateway = connected()
print(call("prices.quote", "tea"), call("prices.quote", name="tea", times=2))
print(call("prices.scaled?timeout=4", numpy.array([1.25, 3.5]), 2))
for status, value in answers("prices.history", ["tea"]):
    print(status, value)
for status, value in answers("prices.quote", ["salt"]):
    print(status, value)
