// SHA-256 (FIPS 180-4), for finding the KV keys of a workflow. Browsers offer `crypto.subtle` only with HTTPS or on loopback.

function firstPrimes(wanted) {
  const primes = [];
  for (let number = 2; primes.length < wanted; number += 1) {
    if (primes.every((prime) => number % prime !== 0)) primes.push(number);
  }
  return primes;
}

const fractionBits = (number) => Math.floor((number % 1) * 2 ** 32);
const INITIAL_STATE = firstPrimes(8).map((prime) => fractionBits(Math.sqrt(prime)));
const ROUND_CONSTANTS = firstPrimes(64).map((prime) => fractionBits(Math.cbrt(prime)));
const BLOCK_BYTES = 64;

const rotate = (word, bits) => (word >>> bits) | (word << (32 - bits));

/** Return the hexadecimal digest of a text's UTF-8 encoding. */
export function sha256(text) {
  const message = padded(new TextEncoder().encode(text));
  let state = INITIAL_STATE;
  for (let start = 0; start < message.byteLength; start += BLOCK_BYTES) {
    state = compress(state, messageSchedule(message, start));
  }
  return state.map((word) => word.toString(16).padStart(8, "0")).join("");
}

/** Append a one bit, zeros, and the length in bits as the last 8 bytes of a block. */
function padded(content) {
  const blocks = new Uint8Array(Math.ceil((content.length + 1 + 8) / BLOCK_BYTES) * BLOCK_BYTES);
  blocks.set(content);
  blocks[content.length] = 0x80;
  const view = new DataView(blocks.buffer);
  view.setBigUint64(blocks.length - 8, BigInt(content.length * 8));
  return view;
}

function messageSchedule(message, start) {
  const words = new Uint32Array(64);
  for (let at = 0; at < 16; at += 1) words[at] = message.getUint32(start + 4 * at);
  for (let at = 16; at < 64; at += 1) {
    const sigma0 = rotate(words[at - 15], 7) ^ rotate(words[at - 15], 18) ^ (words[at - 15] >>> 3);
    const sigma1 = rotate(words[at - 2], 17) ^ rotate(words[at - 2], 19) ^ (words[at - 2] >>> 10);
    words[at] = words[at - 16] + sigma0 + words[at - 7] + sigma1;
  }
  return words;
}

function compress(state, words) {
  let [a, b, c, d, e, f, g, h] = state;
  for (let at = 0; at < 64; at += 1) {
    const choice = (e & f) ^ (~e & g);
    const majority = (a & b) ^ (a & c) ^ (b & c);
    const t1 = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + choice + ROUND_CONSTANTS[at] + words[at];
    const t2 = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + majority;
    [a, b, c, d, e, f, g, h] = [(t1 + t2) >>> 0, a, b, c, (d + t1) >>> 0, e, f, g];
  }
  return [a, b, c, d, e, f, g, h].map((word, at) => (word + state[at]) >>> 0);
}
