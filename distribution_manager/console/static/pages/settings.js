// A queue's schedules, subscribers, attributes, tags and policy.
// Invariant: a schedule's body is fetched only when somebody opens it, since managers log each look at bodies.

import { get, may } from "../api.js";
import { number, time } from "../format.js";
import { useLive, useLoaded } from "../live.js";
import { Body, indented } from "../parts/body.js";
import { Dialog, openDialog } from "../parts/dialogs.js";
import { Badge, Button, Card, Facts, Folded, Problem, queueLink } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html } from "../vendor/libraries.js";
import { AttributesAndTags, changeSchedule } from "./manage.js";

const PAUSE_MS = 5_000; // the manager searches all queues for dead-letter sources

export const useSettings = (queue) => useLive("queue-settings", { queue }, PAUSE_MS);

export function deadLetterMark({ value }) {
  if (!value?.dead_letter_source_count) return null;
  const links = value.dead_letter_sources.map((name, index) => [index > 0 && ", ", queueLink(name)]);
  const more = value.dead_letter_source_count - links.length;
  return html`<${Badge} tone="warn">Dead-letter queue<//> of ${links}${more > 0 && ` and ${number(more)} more`} · `;
}

// `target`: the `queue`'s name, its `settings`, and the function to call when they have `changed`.
export function Settings({ target, error }) {
  if (!target.settings) return html`<${Problem} error=${error} />`;
  const { schedules, subscribers, policy, keeps_originals } = target.settings;
  const originals = keeps_originals ? "This queue keeps the originals." : "This queue keeps no originals.";
  return html`
    ${schedules.length > 0 && html`<${Schedules} target=${target} rows=${schedules} />`}
    ${subscribers.length > 0 && html`
      <${Card} title="Subscribers" tools=${html`<small>${originals}</small>`}>
        <${Table} label="Subscribers" rows=${subscribers} columns=${[
          { title: "Queue", value: "name", show: queueLink, kind: "name" },
          { title: "Filter", value: filterText, show: (text) => html`<${Folded} text=${text} />`, kind: "text" },
        ]} />
      <//>`}
    <${AttributesAndTags} target=${target} />
    ${policy && html`<${Card} title="Access policy"><pre tabindex="0">${indented(policy)}</pre><//>`}`;
}

function filterText({ filter }) {
  const condition = ([name, values]) => `${name} is ${values.map((one) => JSON.stringify(one)).join(" or ")}`;
  return Object.entries(filter).map(condition).join(", and ") || "All messages";
}

function Schedules({ target, rows }) {
  const { queue } = target;
  const change = (_, { name }) => html`
    <${Button} needs="administer" aria-label="Change: ${name}" onClick=${() => changeSchedule(target, name)}>
      Change
    <//>`;
  const opener = (name) => html`
    <button class="link" onClick=${() => openDialog(html`<${Schedule} ...${{ queue, name }} />`)}>${name}</button>`;
  const next = (ms, { paused }) => (paused ? html`<${Badge} tone="warn">Paused<//>` : ms ? time(ms) : "–");
  return html`
    <${Card} title="Schedules" tools=${!may("read") && html`<small>Their messages need the role read.</small>`}>
      <${Table} label="Schedules" rows=${rows} columns=${[
        { title: "Name", value: "name", show: may("read") && opener, kind: "name" },
        { title: "Cron", value: "cron", kind: "code" },
        { title: "Time zone", value: "time_zone" },
        { title: "Group", value: "group" },
        { title: "Next run", value: "next_ms", show: next },
        { title: "Acts", show: change, kind: "acts" },
      ]} />
    <//>`;
}

function Schedule({ queue, name }) {
  const { value, error } = useLoaded((signal) => get("queue-settings", { queue, bodies: 1 }, { signal }));
  const { body, attributes = {} } = value?.schedules.find((one) => one.name === name) ?? {};
  return html`
    <${Dialog} title="Schedule ${name}" wide>
      <${Problem} error=${error} />
      ${body ? html`<${Body} text=${body} />` : html`<p class="muted">${value ? "It was deleted." : "Loading…"}</p>`}
      ${Object.keys(attributes).length > 0 && html`<h3>Attributes</h3><${Facts} of=${attributes} />`}
    <//>`;
}
