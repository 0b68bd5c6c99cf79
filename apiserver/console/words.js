// Names, counts and quantities as text.

/** The kind for more than one: `Ingresses`. @param {string} kind */
export const many = (kind) =>
  (/(s|x|ch)$/.test(kind) ? `${kind}es` : `${kind}s`.replace(/([^aeiou])ys$/, "$1ies")).replace(/(Endpoint|Metric)ses$/, "$1s");

/** `1 pod`, `2 pods`. @param {number} count @param {string} noun */
export const counted = (count, noun) => `${count} ${count === 1 ? noun : many(noun)}`;

/** `namespace/name`. @param {import("./api.js").Thing} thing */
export const qualified = ({ metadata }) => [metadata.namespace, metadata.name].filter(Boolean).join("/");

/** A word for a shell. @param {string} text */
export const quoted = (text) => (/^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** Quantities as numbers. @type {Record<string, number>} */
const SUFFIXES = {
  n: 1e-9,
  u: 1e-6,
  m: 1e-3,
  k: 1e3,
  M: 1e6,
  G: 1e9,
  T: 1e12,
  P: 1e15,
  E: 1e18,
  Ki: 2 ** 10,
  Mi: 2 ** 20,
  Gi: 2 ** 30,
  Ti: 2 ** 40,
  Pi: 2 ** 50,
  Ei: 2 ** 60,
};

/** @param {string | number | undefined} text */
export function quantity(text) {
  const match = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([a-zA-Z]*)$/.exec(String(text ?? "0").trim());
  return match ? Number(match[1]) * (SUFFIXES[match[2]] ?? 1) : 0;
}

/** @param {number} bytes */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const at = Math.min(units.length - 1, Math.max(0, Math.floor(Math.log2(Math.max(1, bytes)) / 10)));
  const number = bytes / 2 ** (10 * at);
  return `${number >= 100 || at === 0 ? Math.round(number) : number.toFixed(1)} ${units[at]}`;
}

/** @param {number} cores */
export const cores = (cores) => (cores >= 10 ? cores.toFixed(0) : cores >= 1 ? cores.toFixed(1) : `${Math.round(cores * 1000)}m`);
