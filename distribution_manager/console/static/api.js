// The session, and requests to the admin API.
// Model: as shadowq/client/admin.py. Any manager answers for the cluster. A refusal is final. If a manager cannot
// answer, the next one gets the same request, and all later ones.
// Invariant: every request that the console makes may be repeated.

const ROLES = ["look", "read", "operate", "administer"];
const TIMEOUT_MS = 30_000;
const FIRST_BODY_CHARACTERS_MAX = 8_000; // a new connection takes no large request: see link_listener.py

export const session = JSON.parse(localStorage.getItem("session"));
export const may = (role) => ROLES.indexOf(session.role) >= ROLES.indexOf(role);

const origins = new Set([location.origin, ...(session?.consoles ?? [])]);
const consoles = [...origins].map((origin) => ({ origin, left: new AbortController() }));
export const answeringOrigin = () => consoles[0].origin;

export class Refused extends Error {}
class Unavailable extends Error {}

export async function signIn(token) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(token.trim())}` };
  const response = await fetch("/session", { method: "POST", headers });
  if (!response.ok) throw new Error(reason(response, await response.text()));
  localStorage.setItem("session", await response.text());
  sessionStorage.removeItem("notice");
  location.reload(); // for the content security policy that names the other consoles
}

export async function signOut() {
  sessionStorage.clear();
  localStorage.removeItem("session"); // at once: the operator may not wait for the answer
  try {
    await request("DELETE", "/session");
    leave("You are signed out.");
  } catch {
    leave("You are signed out in this browser only: the cluster could not end your sessions.");
  }
}

let leaving = false;

function leave(notice) {
  if (leaving) return;
  leaving = true;
  localStorage.removeItem("session");
  sessionStorage.setItem("notice", notice);
  if (answeringOrigin() === location.origin) location.reload();
  else location.replace(`${answeringOrigin()}/${location.hash}`);
}

addEventListener("storage", (event) => event.key === "session" && location.reload()); // in another tab

export const get = async (path, query, options) => JSON.parse(await request("GET", target(path, query), options));

export async function post(path, query, body) {
  return JSON.parse(await request("POST", target(path, query), { body: body && JSON.stringify(body) }));
}

export async function getLines(path, query, options) {
  const lines = (await request("GET", target(path, query), options)).split("\n");
  return lines.filter(Boolean).map((line) => JSON.parse(line));
}

// Gives `onLine` each line as it comes. If the manager is lost, the next one begins anew, so lines may repeat.
export function stream(method, path, query, onLine, signal) {
  async function read(response, onSignOfLife) {
    let rest = "";
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let part; !(part = await reader.read()).done; onSignOfLife()) {
      const texts = (rest + part.value).split("\n");
      rest = texts.pop();
      for (const line of texts.filter(Boolean).map((text) => JSON.parse(text))) {
        if (line.type === "failed") throw new Refused(line.text.replace(/\. To accept .* --partial$/, ""));
        onLine(line);
        if (line.type === "end") return;
      }
    }
    throw new Error("the answer broke off");
  }
  return request(method, target(path, query), { read, signal });
}

export function randomHex(bytes) {
  return Array.from(crypto.getRandomValues(new Uint8Array(bytes)), (one) => one.toString(16).padStart(2, "0")).join("");
}

function target(path, query = {}) {
  return `/admin/${path}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value !== undefined))}`;
}

async function request(method, path, options = {}) {
  let problem = "no manager answers";
  for (const one of [...consoles]) {
    try {
      return await ask(one, method, path, options);
    } catch (error) {
      if (error instanceof Refused || options.signal?.aborted) throw error;
      if (error instanceof Unavailable) problem = error.message;
      else if (one === consoles[0] && consoles.length > 1) goToNextConsole();
    }
  }
  throw new Error(problem);
}

// A frozen manager is found by the request with the shortest timeout. The others need not wait for theirs.
function goToNextConsole() {
  const silent = consoles.shift();
  consoles.push(silent);
  silent.left.abort();
  silent.left = new AbortController();
}

function ask({ origin, left }, method, path, options) {
  const silence = new AbortController();
  let timer;
  function onSignOfLife() {
    clearTimeout(timer);
    timer = setTimeout(() => silence.abort(), options.timeoutMs ?? TIMEOUT_MS);
  }
  onSignOfLife();
  const signal = AbortSignal.any([left.signal, silence.signal, options.signal].filter(Boolean));
  return exchange(origin, method, path, { ...options, signal, onSignOfLife }).finally(() => clearTimeout(timer));
}

async function exchange(origin, method, path, { body, signal, read, onSignOfLife }) {
  const common = { headers: { Authorization: `Bearer ${session.ticket}` }, signal };
  if (body?.length > FIRST_BODY_CHARACTERS_MAX) await (await fetch(origin + target("latency"), common)).text();
  const response = await fetch(origin + path, { ...common, method, body });
  if (response.ok) return read ? read(response, onSignOfLife) : response.text();
  const text = await response.text();
  if (response.status === 401) leave("Your session has ended.");
  if (response.status < 500) throw new Refused(reason(response, text));
  const fromProxy = response.status > 500 && !response.headers.get("Content-Type")?.includes("json");
  throw fromProxy ? new Error("the manager behind this proxy is unreachable") : new Unavailable(reason(response, text));
}

function reason(response, text) {
  try {
    return JSON.parse(text).error;
  } catch {
    return `the manager answers with HTTP status ${response.status}`;
  }
}
