// The list of queues, with those in trouble first.
// Invariant: the browser has one page of it, however many queues there are.

import { may, post } from "../api.js";
import { counted, duration, number, rate, sum } from "../format.js";
import { useActivity, useLive } from "../live.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import {
  Facts, Field, Heading, Icon, Pager, Problem, isTopic, queueLink, stateBadge, toneOf,
} from "../parts/elements.js";
import { PAGE_ROWS, Table } from "../parts/table.js";
import { Plus, html, useRef, useState } from "../vendor/libraries.js";

const RANKS = {
  All: null,
  Deepest: (queue) => queue.depth,
  Oldest: (queue) => queue.oldest_s,
  Busiest: (queue) => queue.per_second.operations,
};
let lastView = { rank: "All", search: "", page: 0 }; // for whoever comes back from a queue

export const ratesOf = (activity, name) => activity?.queues.find((queue) => queue.name === name)?.per_second;
export const oldest = (queue) => duration(queue?.depth ? queue.oldest_s : null);

function ranked(activity, measure) {
  const queues = (activity?.queues ?? []).filter((one) => !isTopic(one.name) && measure(one));
  queues.sort((one, other) => measure(other) - measure(one));
  return queues.slice(0, PAGE_ROWS).map((queue) => queue.name);
}

export function Queues({ cluster }) {
  const [view, setView] = useState(lastView);
  const { rank, search, page } = (lastView = view);
  const shown = useRef([]);
  const activity = useActivity(shown.current);
  const which = RANKS[rank] ? { queues: ranked(activity, RANKS[rank]).join() } : { search, page };
  const list = useLive("queues", { ...which, troubles: 1 });
  const { queues, troubles, matches = 0 } = list.value ?? {};
  shown.current = queues?.map((queue) => queue.name);
  const total = (counter) => number(activity && sum(activity.managers.map((one) => one.per_second?.[counter] ?? 0)));
  const pages = Math.max(1, Math.ceil(matches / PAGE_ROWS));
  const turn = (to) => () => setView({ ...view, page: to });
  return html`
    <${Heading} title="Queues" about="Backlog, throughput and placement of each queue.">
      ${may("administer") && html`
        <button class="primary" onClick=${() => openDialog(html`<${NewQueue} cluster=${cluster} />`)}>
          <${Icon} of=${Plus} />Create queue
        </button>`}
    <//>
    <${Facts} kind="figures" of=${{
      Queues: number(cluster.queue_count),
      "In trouble": inTrouble(troubles),
      "Sent per second": total("sent"),
      "Received per second": total("received"),
      "Deleted per second": total("deleted"),
      "Failed requests/s": total("failed"),
    }} />
    <${Problem} error=${list.error} />
    <${Troubles} of=${troubles} />
    <section class="card">
      <header>
        <input type="search" aria-label="Find a queue" placeholder="Find a queue" maxlength="80" value=${search}
          onInput=${(event) => setView({ rank: "All", search: event.target.value.trim(), page: 0 })} />
        <div class="choices" role="group" aria-label="Which queues">
          ${Object.keys(RANKS).map((one) => html`
            <button aria-pressed=${one === rank} onClick=${() => setView({ rank: one, search: "", page: 0 })}>
              ${one}
            </button>`)}
        </div>
      </header>
      <${Table} label="Queues" partial columns=${columns(cluster, activity)}
        rows=${RANKS[rank] && !activity ? null : queues}
        empty=${cluster.queue_count ? "No queue matches." : "There are no queues yet."} />
      <${Pager} text="${counted(matches, "queue")}, page ${page + 1} of ${number(pages)}"
        previous=${page > 0 && turn(page - 1)} next=${page + 1 < pages && turn(page + 1)} />
    </section>`;
}

function inTrouble(troubles) {
  const worst = troubles?.queues[0]?.trouble.state;
  if (!worst) return number(troubles?.queues.length);
  return html`<span class="toned ${toneOf(worst)}">${number(troubles.queues.length)}${troubles.more && "+"}</span>`;
}

// The most urgent one.
function Troubles({ of }) {
  const [first, ...others] = of?.queues ?? [];
  return first && html`
    <p class="note ${toneOf(first.trouble.state)}">
      <strong>${first.name}</strong>: ${first.trouble.problem}
      ${others.length > 0 && ` · ${counted(others.length, "more queue is", "more queues are")} in trouble`}
    </p>`;
}

// A queue that cannot be used has a worse problem than its consumers.
function state({ verdict, trouble, dead_letters, dead_letter_queue }) {
  const availability = verdict?.state ?? "unknown";
  const link = dead_letter_queue && (dead_letters > 0 || trouble?.state === "failing") && html`
    <a href="#/queues/${encodeURIComponent(dead_letter_queue)}" title=${dead_letter_queue}>
      ${dead_letters ? counted(dead_letters, "dead letter") : "Dead letters"}
    </a>`;
  return html`${stateBadge(trouble && availability !== "unavailable" ? trouble.state : availability)}${link}`;
}

function columns(cluster, activity) {
  const now = (counter) => ({ value: ({ name }) => ratesOf(activity, name)?.[counter], show: number, kind: "number" });
  const lately = (counter) => ({ value: (queue) => queue.per_second?.[counter], show: rate, kind: "number" });
  function place(name) {
    const { region, state } = cluster.node(name);
    return html`<span class="place ${toneOf(state)}">${region}${state !== "up" && " (away)"}</span>`;
  }
  function shadows(nodes, { shards }) {
    if (shards > 1 || !nodes.length) return "–";
    const away = nodes.toSorted().filter((node) => cluster.node(node).state !== "up");
    const regions = nodes.map((node) => cluster.node(node).region).sort().join(", ");
    return away.length ? away.map(place) : html`<span class="place good" title=${regions}>${nodes.length} up</span>`;
  }
  return [
    { title: "Name", value: "name", show: queueLink, kind: "name" },
    { title: "State", value: (queue) => queue, show: state },
    { title: "Messages", value: "depth", show: number, kind: "number" },
    { title: "In flight", value: "in_flight", show: number, kind: "number" },
    { title: "Oldest", value: oldest, kind: "number" },
    { title: "Sent/s", ...now("sent") },
    { title: "Deleted/s", ...now("deleted") },
    { title: "Retries/s", ...lately("retried") },
    { title: "Dead letters/s", ...lately("dead_letters") },
    { title: "Primary", value: "primary", show: (node, { shards }) => (shards > 1 ? `${shards} shards` : place(node)) },
    { title: "Shadows", value: "shadows", show: shadows, kind: "text muted" },
  ];
}

function NewQueue({ cluster }) {
  async function create({ name, dead_letter_queue, receives, ...attributes }) {
    const given = Object.fromEntries(Object.entries(attributes).filter(([, value]) => value));
    await post("queues", { name }, { attributes: given, dead_letter_queue, receives_max: Number(receives) });
    location.hash = `#/queues/${name}`;
    return `Queue ${name} is ready.`;
  }
  const regions = [["", "Automatic"], ...cluster.regions.map(({ name }) => [name, name])];
  return html`
    <${FormDialog} title="Create a queue" verb="Create" act=${create}>
      <${Field} label="Name" name="name" required maxlength="80"
        hint="A name that ends with .fifo makes a FIFO queue." />
      <div class="pair">
        <${Field} label="Primary region" name="PreferredPrimaryRegion" options=${regions} />
        <${Field} label="Visibility timeout (s)" name="VisibilityTimeout" type="number" min="0" placeholder="30" />
        <${Field} label="Dead-letter queue" name="dead_letter_queue" placeholder="None" />
        <${Field} label="Maximum receives" name="receives" type="number" min="1" required defaultValue="10" />
      </div>
    <//>`;
}
