// Who consumes a queue, at all managers, and what is wrong with that.

import { capital, duration, rate } from "../format.js";
import { useLive } from "../live.js";
import { Badge, Card, Problem, toneOf } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html } from "../vendor/libraries.js";

const text = (value) => html`<bdi title=${value}>${value || "–"}</bdi>`;
const address = (row) => (row.forwarded_for ? `${row.address} for ${row.forwarded_for}` : row.address);
const identity = (row) => JSON.stringify([row.manager, row.key, address(row), row.name, row.library]);
const seen = (seconds, { polling }) => (
  polling ? html`<${Badge} tone="good">Polling<//>` : `${duration(Math.round(seconds))} ago`);

const COLUMNS = [
  { title: "Worker", value: "name", show: text, kind: "name short" },
  { title: "Address", value: address, show: text, kind: "short" },
  { title: "Key", value: "key", show: text, kind: "code short" },
  { title: "Library", value: "library", show: text, kind: "short" },
  { title: "Region", value: "region" },
  { title: "Last seen", value: "idle_s", show: seen },
  { title: "Received/s", value: "received_per_s", show: rate, kind: "number" },
  { title: "Deleted/s", value: "deleted_per_s", show: rate, kind: "number" },
];

// `queue`: its name. A pause has its own note, at the top of the page.
export function Consumers({ queue, paused }) {
  const found = useLive("consumers", { queue });
  const { consumers, trouble, notices, per_second: rates } = (!found.stale && found.value) || {};
  const tools = rates && html`
    <small>Per second: ${rate(rates.retried)} retries, ${rate(rates.dead_letters)} dead letters</small>`;
  return html`
    <${Card} title="Consumers" tools=${tools}>
      <${Problem} error=${found.error} />
      ${trouble && !paused && trouble.state !== "paused" && html`
        <p class="note ${toneOf(trouble.state)}">
          <strong>${capital(trouble.problem)}</strong><br />${trouble.remedy}
        </p>`}
      <${Table} label="Consumers" rows=${consumers} id=${identity} columns=${COLUMNS}
        empty="No consumer has been seen lately." />
      ${notices?.length > 0 && html`<footer><small>Incomplete: ${notices.join("; ")}.</small></footer>`}
    <//>`;
}
