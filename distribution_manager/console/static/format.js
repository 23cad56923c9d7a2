// Numbers and times for people. Invariant: what is not known is a dash, never a zero. Times are in UTC, as in the logs.

const known = (format) => (value) => (value == null ? "–" : format(value));
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const UNITS = [[86_400, "d"], [3_600, "h"], [60, "min"]];

export const sum = (numbers) => numbers.reduce((total, one) => total + one, 0);
export const number = known((value) => (value < 10 ? tenths : whole).format(value));
export const rate = known((value) => (value > 0 && value < 0.05 ? "< 0.1" : number(value))); // rare is not never
export const percent = known((share) => `${whole.format(100 * share)} %`);
export const milliseconds = known((value) => `${number(value)} ms`);
export const mebibytes = known((bytes) => `${number(bytes / 2 ** 20)} MiB`);
export const clock = (moment) => new Date(moment).toISOString().slice(11, 19);
export const time = (moment) => new Date(moment).toJSON()?.replace(/T(.{8}).*/, " $1 UTC") ?? "–";
export const counted = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;
export const withMore = (names, count) =>
  names.join(", ") + (count > names.length ? ` and ${number(count - names.length)} more` : "");
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const duration = known((seconds) => {
  const [size, unit] = UNITS.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${number(seconds / size)} ${unit}`;
});
