// What a module's engine provides, so that the test host can hide everything else. `tests/sample/checks/cluster.js` compares the result with a
// built module, and fails when a new version of the engine needs a change here.

/** The globals that have no members of their own. */
export const PLAIN_GLOBALS = `
    BigInt64Array BigUint64Array Float16Array Float32Array Float64Array Infinity Int16Array Int32Array Int8Array NaN Uint16Array
    Uint32Array Uint8ClampedArray atob btoa decodeURI decodeURIComponent encodeURI encodeURIComponent escape eval globalThis
    isFinite isNaN parseFloat parseInt queueMicrotask undefined unescape`;

/**
 * Static members, `|`, and the members of the prototype. Constants and the members of every function are left out.
 * @type {Record<string, string>}
 */
export const MEMBERS = {
  AggregateError: `| message`,
  Array: `from fromAsync isArray of | at concat copyWithin entries every fill filter find findIndex findLast findLastIndex flat flatMap
    forEach includes indexOf join keys lastIndexOf map pop push reduce reduceRight reverse shift slice some sort splice
    toLocaleString toReversed toSorted toSpliced toString unshift values with`,
  ArrayBuffer: `isView | byteLength detached immutable maxByteLength resizable resize slice sliceToImmutable transfer transferToFixedLength
    transferToImmutable`,
  AsyncDisposableStack: `| adopt defer disposeAsync disposed move use`,
  BigInt: `asIntN asUintN | toLocaleString toString valueOf`,
  Boolean: `| toString valueOf`,
  DOMException: `| code message`,
  DataView: `| buffer byteLength byteOffset getBigInt64 getBigUint64 getFloat16 getFloat32 getFloat64 getInt16 getInt32 getInt8 getUint16
    getUint32 getUint8 setBigInt64 setBigUint64 setFloat16 setFloat32 setFloat64 setInt16 setInt32 setInt8 setUint16 setUint32
    setUint8`,
  Date: `now parse | getDate getDay getFullYear getHours getMilliseconds getMinutes getMonth getSeconds getTime getTimezoneOffset
    getUTCDate getUTCDay getUTCFullYear getUTCHours getUTCMilliseconds getUTCMinutes getUTCMonth getUTCSeconds getYear setDate
    setFullYear setHours setMilliseconds setMinutes setMonth setSeconds setTime setUTCDate setUTCFullYear setUTCHours
    setUTCMilliseconds setUTCMinutes setUTCMonth setUTCSeconds setYear toDateString toGMTString toISOString toJSON
    toLocaleDateString toLocaleString toLocaleTimeString toString toTimeString toUTCString valueOf`,
  DisposableStack: `| adopt defer dispose disposed move use`,
  Error: `captureStackTrace isError prepareStackTrace stackTraceLimit | message stack toString`,
  EvalError: `| message`,
  FinalizationRegistry: `| register unregister`,
  Function: `| apply arguments bind call caller columnNumber fileName lineNumber toString`,
  InternalError: `| message`,
  Iterator: `concat from zip zipKeyed | chunks drop every filter find flatMap forEach includes join map reduce some take toArray windows`,
  JSON: `isRawJSON parse rawJSON stringify |`,
  Map: `groupBy | clear delete entries forEach get getOrInsert getOrInsertComputed has keys set size values`,
  Math: `abs acos acosh asin asinh atan atan2 atanh cbrt ceil clz32 cos cosh exp expm1 f16round floor fround hypot imul log log10
    log1p log2 max min pow random round sign sin sinh sqrt sumPrecise tan tanh trunc |`,
  Number: `isFinite isInteger isNaN isSafeInteger parseFloat parseInt | toExponential toFixed toLocaleString toPrecision toString
    valueOf`,
  Object: `assign create defineProperties defineProperty entries freeze fromEntries getOwnPropertyDescriptor getOwnPropertyDescriptors
    getOwnPropertyNames getOwnPropertySymbols getPrototypeOf groupBy hasOwn is isExtensible isFrozen isSealed keys
    preventExtensions seal setPrototypeOf values | __defineGetter__ __defineSetter__ __lookupGetter__ __lookupSetter__ __proto__
    hasOwnProperty isPrototypeOf propertyIsEnumerable toLocaleString toString valueOf`,
  Promise: `all allSettled any race reject resolve try withResolvers | catch finally then`,
  Proxy: `revocable |`,
  RangeError: `| message`,
  ReferenceError: `| message`,
  Reflect: `apply construct defineProperty deleteProperty get getOwnPropertyDescriptor getPrototypeOf has isExtensible ownKeys
    preventExtensions set setPrototypeOf |`,
  RegExp: `escape | compile dotAll exec flags global hasIndices ignoreCase multiline source sticky test toString unicode unicodeSets`,
  Set: `| add clear delete difference entries forEach has intersection isDisjointFrom isSubsetOf isSupersetOf keys size
    symmetricDifference union values`,
  SharedArrayBuffer: `| byteLength grow growable maxByteLength slice`,
  String: `fromCharCode fromCodePoint raw | anchor at big blink bold charAt charCodeAt codePointAt concat endsWith fixed fontcolor
    fontsize includes indexOf isWellFormed italics lastIndexOf link localeCompare match matchAll normalize padEnd padStart repeat
    replace replaceAll search slice small split startsWith strike sub substr substring sup toLocaleLowerCase toLocaleUpperCase
    toLowerCase toString toUpperCase toWellFormed trim trimEnd trimLeft trimRight trimStart valueOf`,
  SuppressedError: `| message`,
  Symbol: `asyncDispose asyncIterator dispose for hasInstance isConcatSpreadable iterator keyFor match matchAll replace search species
    split toPrimitive toStringTag unscopables | description toString valueOf`,
  SyntaxError: `| message`,
  TypeError: `| message`,
  TypedArray: `from of | at buffer byteLength byteOffset copyWithin entries every fill filter find findIndex findLast findLastIndex forEach
    includes indexOf join keys lastIndexOf map reduce reduceRight reverse set slice some sort subarray toLocaleString toReversed
    toSorted toString values with`,
  URIError: `| message`,
  Uint8Array: `fromBase64 fromHex | setFromBase64 setFromHex toBase64 toHex`,
  WeakMap: `| delete get getOrInsert getOrInsertComputed has set`,
  WeakRef: `| deref`,
  WeakSet: `| add delete has`,
};
