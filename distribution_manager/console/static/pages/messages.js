// A queue's messages: search, pages, and one message with its history. Nothing here receives a message.
// Invariant: an act gets the very filter whose matches are shown. While the form says another, acts are off.

import { get, getLines, may } from "../api.js";
import { capital, counted, number, time } from "../format.js";
import { useLoaded } from "../live.js";
import { Body } from "../parts/body.js";
import { Dialog, openDialog } from "../parts/dialogs.js";
import {
  Age, Button, Card, Facts, Field, Icon, Pager, Problem, Timeline, queueLink, stateBadge, toneOf
} from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { Download, Search, html, useEffect, useState } from "../vendor/libraries.js";
import { ActButtons, Export, RATE_DEFAULT, reopenAct } from "./acts.js";
import { Causes, titled } from "./causes.js";

const PAGE_MESSAGES = 10;
const PREVIEW_CHARACTERS = 200;
const HISTORY_TIMEOUT_MS = 300_000; // the whole log is read
const STATES = [
  ["", "Any"], ["waiting", "Waiting"], ["in-flight", "In flight"], ["delayed", "Delayed"], ["blocked", "Blocked"]
];
const ARRIVALS = new Map([
  ["send", "Sent by an operator"], ["copy", "Copied here by an operator"], ["replay", "Replayed from a history"],
]);
const SPANS = { "1 min": 60, "15 min": 900, "1 hour": 3_600, "6 hours": 21_600, "1 day": 86_400 };
const ages = (word, parameter) => Object.entries(SPANS).map(([text, s]) => [`${parameter}=${s}`, `${word} ${text}`]);
const AGES = [["", "Any"], ...ages("Over", "until_ms"), ...ages("Under", "since_ms")];

export function namedValue(text) {
  const at = text.indexOf("=");
  if (at < 1) throw new Error(`"${text}" is not name=value`);
  return [text.slice(0, at), text.slice(at + 1)];
}

export const namedValues = (lines) => lines.split("\n").filter((line) => line.trim()).map(namedValue);

// The fields that have a value. White space around it comes from pasting.
export const filledIn = (form) =>
  [...new FormData(form)].map(([name, text]) => [name, text.trim()]).filter((one) => one[1]);

// The parameters of /admin/messages.
function filterOf(form) {
  const { age, attribute, ...filter } = Object.fromEntries(filledIn(form));
  if (filter.id) filter.id = filter.id.toLowerCase();
  if (filter.body) filter.loosely = 1;
  if (age) {
    const [parameter, seconds] = namedValue(age);
    filter[parameter] = Date.now() - 1000 * seconds;
  }
  if (attribute) {
    const [name, value] = namedValue(attribute);
    filter.attributes = JSON.stringify({ [name]: [value] });
  }
  return filter;
}

// A page of the API may be empty although the queue goes on. `onStep` gets what was found so far.
async function findPage(query, cursor, signal, onStep) {
  let page = { messages: [], examined: 0, cursor };
  while (page.cursor && page.messages.length < PAGE_MESSAGES) {
    const limit = PAGE_MESSAGES - page.messages.length;
    const step = await get("messages", { ...query, cursor: page.cursor, limit }, { signal });
    page = { ...step, messages: [...page.messages, ...step.messages], examined: page.examined + step.examined };
    onStep(page);
  }
  return page;
}

export function Messages({ queue, depth, sharded, deadLetters, changes, changed }) {
  const [{ filter, cursors, searches }, setView] = useState({ filter: {}, cursors: ["0"], searches: 0 });
  const [edited, setEdited] = useState(false);
  const [page, setPage] = useState();
  const [rate, setRate] = useState(RATE_DEFAULT);
  const query = { queue, ...filter, bodies: Number(may("read")) };
  const key = JSON.stringify([searches, changes, cursors]);
  const { stale, error, at } = useLoaded((signal) => findPage(query, cursors.at(-1), signal, setPage), key);
  useEffect(() => reopenAct(queue, changed), []);
  function search(event) {
    event.preventDefault();
    setView({ filter: filterOf(event.target), cursors: ["0"], searches: searches + 1 });
    setEdited(false);
    setPage(undefined);
  }
  const turn = (to) => () => setView({ filter, searches, cursors: to });
  const open = (message) => openDialog(html`<${Message} ...${{ queue, message, changed }} />`);
  const save = () => openDialog(html`<${Export} queue=${queue} filter=${filter} />`);
  const filtered = Object.keys(filter).length > 0;
  const tools = html`
    <small>${edited ? "Search first" : filtered ? "All that match" : "All messages"}</small>
    <${ActButtons} ...${{ queue, filter, changed }} rate=${deadLetters ? rate : ""} off=${edited} />
    <${Button} needs="read" off=${edited} onClick=${save}><${Icon} of=${Download} />Export<//>`;
  const order = sharded ? "by shard" : "the oldest first";
  const found = stale || !page
    ? `Searching… ${page ? `${number(page.examined)} of ${number(page.held)} examined` : ""}`
    : `Page ${cursors.length}: ${counted(page.messages.length, "message")}, ${order}`;
  const shown = columns(open, sharded, page?.messages ?? []);
  return html`
    ${deadLetters && html`<${Causes} ...${{ queue, depth, changes, changed, rate, setRate }} />`}
    <${Card} title="Messages" tools=${tools}>
      <form class="filters" role="search" onSubmit=${search} onInput=${() => setEdited(true)}>
        ${may("read") && html`
          <${Field} label="Body contains" name="body" maxlength="500" />
          <${Field} label="Attribute" name="attribute" placeholder="name=value*"
            pattern="[^=]+=.+" title="name=value" />`}
        <${Field} label="State" name="state" options=${STATES} />
        <${Field} label="Age" name="age" options=${AGES} />
        <${Field} label="Group" name="group" />
        <${Field} label="Dead letter of" name="source" />
        <${Field} label="Id" name="id" />
        <button><${Icon} of=${Search} />Search</button>
        ${!may("read") && html`<small>Bodies and attributes need the role read.</small>`}
      </form>
      <${Age} label="messages" at=${at} held=${!stale && page?.held} depth=${depth} renew=${changed} />
      <${Problem} error=${error} />
      <${Table} label="Messages" partial id=${(row) => `${row.shard} ${row.number}`} columns=${shown}
        key=${shown.map((column) => column.title).join()} rows=${page?.messages}
        empty=${stale ? "Nothing so far." : filtered ? "No message matches." : "No messages."} />
      <${Pager} text=${found} previous=${cursors.length > 1 && turn(cursors.slice(0, -1))}
        next=${!stale && page?.cursor && turn([...cursors, page.cursor])} />
    <//>`;
}

function columns(open, sharded, messages) {
  const has = (field) => messages.some((message) => message[field]);
  const id = (text, message) => html`
    <button class="link" title=${text} onClick=${() => open(message)}>${text.slice(0, 4)}…${text.slice(-6)}</button>`;
  return [
    { title: "Id", value: "id", show: id },
    has("function") && { title: "Function", value: "function", show: titled, kind: "short name" },
    may("read") && { title: "Body", value: ({ body }) => body.slice(0, PREVIEW_CHARACTERS), kind: "body" },
    has("error") && { title: "Error", value: "error", show: titled, kind: "error" },
    { title: "State", value: "state", show: stateBadge },
    has("worker") && { title: "Worker", value: "worker", show: titled, kind: "short" },
    { title: "Group", value: "group" },
    sharded && { title: "Shard", value: "shard", kind: "number" },
    { title: "Receives", value: "receives", kind: "number" },
    { title: "Sent", value: "sent", show: time, kind: "muted" },
  ].filter(Boolean);
}

function Message({ queue, message, changed }) {
  const attributes = Object.entries(message.attributes ?? {})
    .filter(([name]) => !(message.reason && name === "shadowq.failure"))
    .map(([name, { type, value }]) => [`${name} (${type})`, value]);
  return html`
    <${Dialog} title="Message" wide>
      <${Facts} of=${{
        Id: html`<code>${message.id}</code>`,
        Function: message.function,
        State: stateBadge(message.state),
        Worker: message.worker,
        Until: message.until && time(message.until),
        Sent: time(message.sent),
        Receives: message.receives,
        Group: message.group,
        "Dead letter of": message.source && queueLink(message.source),
        Error: message.error !== message.reason && message.error,
        Reason: message.reason,
        Progress: message.progress,
      }} />
      ${"body" in message && html`<${Body} text=${message.body} />`}
      ${attributes.length > 0 && html`<h3>Attributes</h3><${Facts} of=${Object.fromEntries(attributes)} />`}
      ${message.failures?.map(({ attempt, error, traceback }) => html`
        <h3>Attempt ${attempt} failed</h3><pre tabindex="0">${[error, traceback].join("\n\n").trim()}</pre>`)}
      <div class="row"><h3>History</h3><a href="#/trace/${message.id}">Trace it through all queues</a></div>
      <${History} queue=${queue} message=${message} />
      <div class="row end"><${ActButtons} queue=${queue} filter=${{ id: message.id }} changed=${changed} /></div>
    <//>`;
}

function History({ queue, message }) {
  const query = { queue, message: message.id, number: message.number, shard: message.shard };
  const { value: lines, error } = useLoaded((signal) =>
    getLines("log", query, { signal, timeoutMs: HISTORY_TIMEOUT_MS }));
  if (!lines) return error ? html`<${Problem} error=${error} />` : html`<p class="muted">Reading the log…</p>`;
  const events = lines.filter((line) => line.type === "operation").map((line) => ({
    when: time(line.time_ms),
    tone: toneOf(line.result),
    text: `${whatHappened(line)}${line.result === "ok" ? "" : ` (${line.result})`}`,
  }));
  const gap = lines.at(-1).text ?? (lines[0].begins > 1 && "the oldest part of the log is no longer kept");
  return html`
    <${Timeline} label="History" events=${events} />
    ${gap && html`<p class="note">The history may be incomplete: ${gap}.</p>`}`;
}

function whatHappened({ operation, source, source_queue, messages, key, region }) {
  if (operation === "accept") {
    const from = source_queue ?? messages[0].from;
    const other = ARRIVALS.get(source.split("/")[0]) ?? "Arrived from a bridge, or from a queue that was deleted";
    return from ? `Arrived from ${from}` : other;
  }
  return capital(operation.replaceAll("-", " ")) + (key === null ? "" : ` by ${key || "a client"} in ${region}`);
}
