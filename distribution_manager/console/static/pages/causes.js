// A dead-letter queue's messages, grouped by source, function and error.
// Model: as Totals in shadowq/admin/causes.py. The page adds up one step after the other, and shows the sums meanwhile.
// Invariant: an act gets the attribute by which its group was counted, whatever the field says by then, and
// the bound that was taken before the count.

import { get, may } from "../api.js";
import { counted, number, sum, time } from "../format.js";
import { useLoaded } from "../live.js";
import { Body } from "../parts/body.js";
import { Dialog, openDialog } from "../parts/dialogs.js";
import { Age, Button, Card, Facts, Field, Problem, queueLink } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html, useState } from "../vendor/libraries.js";
import { Act, ConfirmAct, RateField, newJob } from "./acts.js";

const GROUPS_KEPT_MAX = 1_000;
const NOTHING = { groups: [], others: 0, examined: 0, cursor: "0" };
const NO_ERROR = "No error was reported";

const keyOf = (group) => `${group.id} ${group.source}`;
const countOf = ({ count, exact }) => `${exact ? "" : "≥ "}${number(count)}`;

function added(totals, step) {
  const groups = new Map(totals.groups.map((group) => [keyOf(group), group]));
  for (const more of step.groups) {
    const known = groups.get(keyOf(more));
    groups.set(keyOf(more), !known ? { ...more, exact: !totals.others } : {
      ...known,
      count: known.count + more.count,
      first: known.first < more.first ? known.first : more.first,
      last: known.last > more.last ? known.last : more.last,
      error: known.error === more.error ? more.error : more.pattern,
    });
  }
  const ranked = [...groups.values()].sort((one, other) => other.count - one.count);
  const others = totals.others + sum(ranked.splice(GROUPS_KEPT_MAX).map((group) => group.count));
  return { ...totals, ...step, groups: ranked, others, examined: totals.examined + step.examined };
}

async function countAll(queue, by, signal, onStep) {
  const { bound } = await get("queues/contents", { queue }, { signal });
  let totals = { ...NOTHING, by, bound };
  while (totals.cursor) {
    const query = { queue, by, bodies: Number(may("read")), cursor: totals.cursor };
    totals = added(totals, await get("messages/causes", query, { signal }));
    if (!signal.aborted) onStep(totals);
  }
}

export function Causes({ queue, depth, changes, changed, rate, setRate }) {
  const [asked, setAsked] = useState({ rounds: 0 });
  const [totals, setTotals] = useState();
  const key = JSON.stringify([asked, changes]);
  const { stale, error, at } = useLoaded((signal) => countAll(queue, asked.by, signal, setTotals), key);
  function regroup(event) {
    event.preventDefault();
    setAsked({ by: new FormData(event.target).get("by")?.trim() || undefined, rounds: asked.rounds + 1 });
  }
  const by = totals?.by;
  // While the count goes on, rows move under the pointer. So a redrive then asks first, as a deletion always does.
  function begin(act, group) {
    const job = { ...newJob(queue, act), cause: group.id, by, rate: rate || undefined };
    const bounded = { ...job, bound: totals.bound, most: group.count };
    const dialog = act === "delete" || stale ? ConfirmAct : Act;
    openDialog(html`<${dialog} job=${bounded} facts=${factsOf(group, by)} changed=${changed} />`);
  }
  const acts = (group) => html`
    <${Button} needs="operate" aria-label="Redrive group" off=${!group.source} onClick=${() => begin("redrive", group)}>
      Redrive
    <//>
    <${Button} needs="operate" aria-label="Delete group" class="risky" onClick=${() => begin("delete", group)}>
      Delete
    <//>`;
  const open = (group) => openDialog(html`<${Cause} group=${group} by=${by} acts=${acts} />`);
  const tools = html`
    <form class="row inline" onSubmit=${regroup}>
      ${may("read")
        ? html`<${Field} label="Group by attribute" name="by" maxlength="256" placeholder="name" />`
        : html`<small>Functions and errors need the role read.</small>`}
      <button>Count again</button>
    </form>
    ${may("operate") && html`<div class="row inline"><${RateField} rate=${rate} setRate=${setRate} /></div>`}`;
  return html`
    <${Card} title="Failures by cause" tools=${tools}>
      <${Problem} error=${error} />
      <${Age} label="causes" at=${at} held=${!stale && totals.held} depth=${depth} renew=${changed} />
      <${Table} label="Failures by cause" partial id=${keyOf} key=${`${by} ${asked.rounds} ${changes}`}
        columns=${columns(by, open, acts)} rows=${totals?.groups}
        empty=${stale ? "Nothing so far." : "No dead letters."} />
      ${totals?.examined > 0 && html`
        <footer>
          <small role="status" aria-busy=${stale}>${summary(totals, stale)}</small>
          <small>First, last: when the messages were first received, or else sent.</small>
        </footer>`}
    <//>`;
}

function summary({ groups, others, examined, held }, counting) {
  if (counting) return `Counting… ${number(examined)} of ${number(held)} examined`;
  const rest = others ? `, and ${number(others)} in smaller groups` : "";
  return `${counted(sum(groups.map((group) => group.count)), "message")} in ${counted(groups.length, "group")}${rest}`;
}

function columns(by, open, acts) {
  const error = (text, group) => html`
    <button class=${text ? "link" : "link unknown"} title=${text} onClick=${() => open(group)}>
      ${text ?? NO_ERROR}
    </button>`;
  const day = (moment) => html`<span title=${time(moment)}>${time(moment).slice(5, -4)}</span>`;
  return [
    { title: "Source", value: "source", show: (name) => (name ? queueLink(name) : "–"), kind: "short" },
    may("read") && { title: "Function", value: "function", show: titled, kind: "short name" },
    may("read") && { title: "Error", value: "error", show: error, kind: "error" },
    by && { title: `Attribute ${by}`, value: "value", show: titled, kind: "short" },
    { title: "Count", value: countOf, kind: "number" },
    { title: "First (UTC)", value: "first", show: day, kind: "muted" },
    { title: "Last (UTC)", value: "last", show: day, kind: "muted" },
    { title: "Actions", show: (_, group) => acts(group), kind: "acts" },
  ].filter(Boolean);
}

export const titled = (text) => (text == null ? "–" : html`<span title=${text}>${text}</span>`);

const factsOf = (group, by) => ({
  "Dead letter of": group.source,
  Function: group.function,
  Error: group.error ?? NO_ERROR,
  Attribute: by && (group.value === null ? `without ${by}` : `${by}=${group.value}`),
});

function Cause({ group, by, acts }) {
  const { sample } = group;
  return html`
    <${Dialog} title="Cause" wide>
      <${Facts} of=${{
        ...factsOf(group, by),
        Messages: countOf(group),
        "First tried": `${time(group.first)} to ${time(group.last)}`,
        Sample: html`<code>${sample.id}</code>`,
      }} />
      ${sample.traceback && html`<h3>Traceback</h3><pre tabindex="0">${sample.traceback}</pre>`}
      ${!sample.traceback && sample.error !== group.error && html`
        <h3>Error</h3><pre tabindex="0">${sample.error}</pre>`}
      <${Body} text=${sample.body} />
      <div class="row end">${acts(group)}</div>
    <//>`;
}
