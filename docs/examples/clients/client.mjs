import { decode, encode, ExtensionCodec } from "@msgpack/msgpack";
import { Dealer } from "zeromq";

const kinds = { // Any other dtype, such as a string or a long double, is a Uint8Array of its bytes.
  f8: Float64Array, f4: Float32Array, i8: BigInt64Array, i4: Int32Array, i2: Int16Array, i1: Int8Array,
  u8: BigUint64Array, u4: Uint32Array, u2: Uint16Array, u1: Uint8Array, c16: Float64Array,
  c8: Float32Array, M8: BigInt64Array, m8: BigInt64Array, f2: Uint16Array, U: Uint32Array };
const half = (bits, power = (bits >> 10) & 31, part = (bits & 1023) / 1024) => (bits >> 15 ? -1 : 1) *
  (power === 31 ? (part ? NaN : Infinity) : power ? 2 ** (power - 15) * (1 + part) : 2 ** -14 * part);
const extensionCodec = new ExtensionCodec();
extensionCodec.register({
  type: 5, // An array: [dtype, shape, number of its buffer]. A bare Uint8Array is sent as bytes.
  encode(value, arrays) {
    const name = Object.keys(kinds).find((each) => value instanceof kinds[each]);
    if (!name || (name === "u1" && !value.shape && !value.dtype)) return null;
    return encode([value.dtype ?? `<${name}`, value.shape ?? [value.length], arrays.push(value) - 1]);
  },
  decode(data, _type, buffers) {
    let [dtype, shape, number] = decode(data);
    const Kind = kinds[dtype.match(/U|\w\d+/)[0]] ?? Uint8Array, size = Kind.BYTES_PER_ELEMENT;
    const bytes = new Uint8Array(buffers[number]); // A copy, which is aligned.
    if (dtype[0] === ">" && size > 1) Buffer.from(bytes.buffer)[`swap${8 * size}`]();
    if (size > 1) dtype = dtype.replace(">", "<");
    let array = new Kind(bytes.buffer);
    if (dtype === "<f2") [array, dtype] = [Float32Array.from(array, (bits) => half(bits)), "<f4"];
    return Object.assign(array, { dtype, shape });
  },
});
const options = { extensionCodec, useBigInt64: true, mapKeyConverter: String };
const deep = (value, change) => Array.isArray(value) ? value.map((each) => deep(each, change))
  : Object.prototype.toString.call(value) !== "[object Object]" ? change(value)
  : Object.fromEntries(Object.entries(value).map(([key, each]) => [key, deep(each, change)]));
const narrow = (n) => (typeof n === "bigint" && Number.isSafeInteger(Number(n)) ? Number(n) : n);
function widen(n) { // The encoder would turn a large integer into a float, and wrap a huge BigInt.
  if (typeof n === "bigint" && (n < -(2n ** 63n) || n >= 2n ** 64n)) throw new RangeError(`${n}`);
  return Number.isSafeInteger(n) && n !== (n | 0) ? BigInt(n) : n;
}

const { GATEWAY_KEY, CALLER_KEY, CALLER_SECRET } = process.env; // A gateway on loopback has none.
const keys = GATEWAY_KEY && {
  curveServerKey: GATEWAY_KEY, curvePublicKey: CALLER_KEY, curveSecretKey: CALLER_SECRET };
const waiting = new Map(); // By the id of a call: what takes its answers, by their status.
let gateway, calls = 0, sent = Promise.resolve();

function connect() {
  gateway?.close();
  gateway = new Dealer({ immediate: true, linger: 0, receiveTimeout: 5000, ...keys });
  gateway.connect("tcp://127.0.0.1:7070");
}

function send(frames) { // One at a time; receive() tells if one fails.
  const socket = gateway;
  sent = sent.then(() => socket.send(["ZR1", ...frames])).catch(() => {});
}

async function call(target, args, item) { // args: [by position] or { by: name }; item: takes items.
  const id = `${++calls}`, arrays = [];
  send([id, target, encode(deep(args, widen), { ...options, context: arrays }), ...arrays]);
  return new Promise((ok, reject) => {
    const error = ({ type, message }) => reject(Object.assign(new Error(message), { name: type }));
    if (waiting.set(id, { ok, error, item, reject }).size === 1) receive();
  });
}

async function receive() {
  try {
    while (waiting.size) {
      const [, id, status, value, ...buffers] = await gateway.receive();
      const answered = waiting.get(`${id}`);
      try {
        answered?.[status](deep(decode(value, { ...options, context: buffers }), narrow));
        if (`${status}` === "item") continue;
      } catch (error) { // Only this call fails, and its stream is cancelled.
        answered.reject(error);
        if (`${status}` === "item") send([id, ""]);
      }
      waiting.delete(`${id}`);
    }
  } catch ({ message }) { // Nothing has come for 5 s; what still comes would be too late.
    waiting.forEach(({ error }) => error({ type: "ConnectionError", message }));
    waiting.clear();
    connect();
  }
}

connect();
console.log(await Promise.all(["tea", "rice"].map((name) => call("prices.quote", { name }))));
console.log(await call("prices.scaled?timeout=4", [new Float64Array([1.25, 3.5]), 2]));
await call("prices.history", ["tea"], (price) => console.log(price));
await call("prices.quote", ["salt"]).catch((error) => console.log(`${error}`));
