// Adds the built-ins that a module's engine has and older versions of Node.js lack. They stay, because they replace nothing.
import { createRequire } from 'node:module';

const require = createRequire(import.meta.url);

/** Modules of core-js, by their common prefix. */
const BUILT_INS = {
  '': 'array.from-async error.is-error object.group-by regexp.escape suppressed-error.constructor disposable-stack.constructor async-disposable-stack.constructor',
  'array-buffer.': 'detached transfer transfer-to-fixed-length',
  'data-view.': 'get-float16 set-float16',
  'iterator.': 'constructor chunks concat dispose drop every filter find flat-map for-each from includes join map reduce some take to-array windows zip zip-keyed',
  'map.': 'get-or-insert get-or-insert-computed group-by',
  'math.': 'f16round sum-precise',
  'promise.': 'try with-resolvers',
  'set.': 'difference.v2 intersection.v2 is-disjoint-from.v2 is-subset-of.v2 is-superset-of.v2 symmetric-difference.v2 union.v2',
  'uint8-array.': 'from-base64 from-hex set-from-base64 set-from-hex to-base64 to-hex',
  'weak-map.': 'get-or-insert get-or-insert-computed',
};
for (const [prefix, names] of Object.entries(BUILT_INS)) {
  for (const name of names.split(' ')) require(`core-js/modules/es.${prefix}${name}.js`);
}
