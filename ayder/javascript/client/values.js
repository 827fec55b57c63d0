/** Converts values to and from bytes and JSON, without losing digits or content. */

import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";

const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const OPAQUE_TYPES = [Map, Set, Promise, Blob, ArrayBuffer];
/** The types that lose nothing in JSON although they have no enumerable property. */
const COMPLETE_TYPES = ["Object", "Number", "String", "Boolean"];
const DOUBLE_DIGITS = 17;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

export class Content {
  constructor(value) {
    this.value = value;
  }

  text() {
    return UTF8.decode(this.value);
  }

  /** Parse the value as JSON. An integer that a number cannot hold becomes a bigint, and such a fraction a `LongFraction`. */
  json() {
    const text = this.text();
    const parsed = JSON.parse(text); // also checks the syntax, on which the pattern below relies
    if (!/(^|[\s:,[])-?(\d{16}|[\d.]{19})/.test(text)) return parsed;
    const mark = newNumberMark();
    const marked = text.replace(STRING_OR_NUMBER, (token) => (isTooLong(token) ? `"${mark}${token}"` : token));
    return JSON.parse(marked, (_name, value) => {
      const isMarked = typeof value === "string" && value.startsWith(mark);
      if (!isMarked) return value;
      const digits = value.slice(mark.length);
      return /^-?\d+(\.0+)?$/.test(digits) ? BigInt(digits.split(".")[0]) : new LongFraction(digits);
    });
  }
}

export class HttpResponse extends Content {
  constructor(status, headers, body) {
    super(body);
    this.status = status;
    this.headers = headers;
  }
}

/** A JSON number with more digits than a double has. Like a bigint, it keeps them, and arithmetic on it throws. */
class LongFraction {
  constructor(digits) {
    this.digits = digits;
  }

  toString() {
    return this.digits;
  }

  toJSON() {
    return this.digits;
  }

  valueOf() {
    throw new TypeError(`a number cannot hold ${this.digits}; use a decimal library, or parseFloat() to round it`);
  }
}

/** Return whether a JSON token is an unsafe integer, or a fraction with more digits than any double needs. */
function isTooLong(token) {
  if (token.startsWith('"')) return false;
  if (/^-?\d+$/.test(token)) return !Number.isSafeInteger(Number(token));
  const digits = token.split(/[eE]/)[0].replace(/\D/g, "");
  const first = digits.search(/[1-9]/);
  return first >= 0 && /[1-9]/.test(digits.slice(first + DOUBLE_DIGITS));
}

/**
 * Return a prefix for the strings that stand for long numbers while JSON is converted. It is random, so that no data contains it.
 *
 * It is not a constant, because workerd allows no random values while a module loads.
 */
function newNumberMark() {
  return randomUUID();
}

/** Return the name of a built-in type. Unlike `instanceof`, this also recognises the classes of other libraries for fetch. */
function typeName(value) {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

export function plainHeaders(headers) {
  if (typeName(headers) !== "Headers") return headers;
  return Object.fromEntries([...headers.keys()].map((name) => [name, headers.get(name)]));
}

/** Whether an object has content, but none in an enumerable property, as with an Error, a RegExp or a class with private fields. */
function wouldBeEmptied(value) {
  if (typeof value !== "object" || value === null || Array.isArray(value) || Object.keys(value).length > 0) return false;
  if (ArrayBuffer.isView(value)) return value.byteLength > 0;
  if (!COMPLETE_TYPES.includes(typeName(value))) return true;
  const inherited = Object.entries(Object.getOwnPropertyDescriptors(Object.getPrototypeOf(value) ?? {}));
  return inherited.some(([name, property]) => property.get && name !== "__proto__");
}

/** Like JSON.stringify, but keep the digits of a long number, and refuse what would silently become `null` or `{}`. */
export function stringify(data) {
  let mark;
  const text = JSON.stringify(data, function (name, value) {
    if (typeof value === "bigint" || this[name] instanceof LongFraction) return (mark ??= newNumberMark()) + value;
    if (typeof value === "string" || value === undefined) return value;
    if (typeof value === "number" && !Number.isFinite(value)) throw new TypeError(`JSON cannot hold ${value}`);
    const isOpaque = OPAQUE_TYPES.some((type) => value instanceof type) || value?.[Symbol.asyncIterator];
    if (isOpaque) throw new TypeError(`JSON cannot hold a ${value.constructor.name}`);
    if (value === null && this[name] instanceof Date) throw new TypeError("JSON cannot hold an invalid Date");
    if (wouldBeEmptied(value)) {
      throw new TypeError(`JSON would store this ${value.constructor?.name} as {}; convert it to a string or a plain object`);
    }
    return value;
  });
  if (text === undefined) throw new TypeError(`JSON cannot hold a value of type ${typeof data}`);
  return mark ? text.replace(RegExp(`"${mark}([^"]+)"`, "g"), "$1") : text;
}

export function isBinary(value) {
  return ArrayBuffer.isView(value) || value instanceof ArrayBuffer;
}

/** Encode a value. Bytes are copied, so that a retry sends the same ones even if the caller has reused its buffer. */
export function toBytes(value) {
  if (ArrayBuffer.isView(value)) return Buffer.from(new Uint8Array(value.buffer, value.byteOffset, value.byteLength));
  if (value instanceof ArrayBuffer) return Buffer.from(value.slice(0));
  if (typeof value !== "string") return Buffer.from(stringify(value));
  if (!value.isWellFormed()) throw new TypeError("a string with a lone surrogate cannot be encoded as UTF-8");
  return Buffer.from(value);
}
