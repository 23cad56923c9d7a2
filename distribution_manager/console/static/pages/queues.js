// The list of queues. Invariant: the browser has one page of it, however many queues there are.

import { may, post } from "../api.js";
import { counted, duration, number, sum } from "../format.js";
import { useActivity, useLive } from "../live.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import { Facts, Field, Heading, Icon, Pager, Problem, queueLink, stateBadge, toneOf } from "../parts/elements.js";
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
  const queues = (activity?.queues ?? []).filter(measure).sort((one, other) => measure(other) - measure(one));
  return queues.slice(0, PAGE_ROWS).map((queue) => queue.name);
}

export function Queues({ cluster }) {
  const [view, setView] = useState(lastView);
  const { rank, search, page } = (lastView = view);
  const shown = useRef([]);
  const activity = useActivity(shown.current);
  const list = useLive("queues", RANKS[rank] ? { queues: ranked(activity, RANKS[rank]).join() } : { search, page });
  const { queues, matches = 0 } = list.value ?? {};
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
      "Sent per second": total("sent"),
      "Received per second": total("received"),
      "Deleted per second": total("deleted"),
      "Failed requests per second": total("failed"),
    }} />
    <${Problem} error=${list.error} />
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

function columns(cluster, activity) {
  const rate = (counter) => ({ value: ({ name }) => ratesOf(activity, name)?.[counter], show: number, kind: "number" });
  function place(name) {
    const { region, state } = cluster.node(name);
    return html`<span class="place ${toneOf(state)}">${region}${state !== "up" && " (away)"}</span>`;
  }
  const shadows = (nodes, { shards }) => (shards > 1 ? "–" : nodes.toSorted().map(place));
  return [
    { title: "Name", value: "name", show: queueLink, kind: "name" },
    { title: "Messages", value: "depth", show: number, kind: "number" },
    { title: "In flight", value: "in_flight", show: number, kind: "number" },
    { title: "Oldest", value: oldest, kind: "number" },
    { title: "Sent/s", ...rate("sent") },
    { title: "Deleted/s", ...rate("deleted") },
    { title: "Primary", value: "primary", show: (node, { shards }) => (shards > 1 ? `${shards} shards` : place(node)) },
    { title: "Shadows", value: "shadows", show: shadows, kind: "text muted" },
    { title: "State", value: ({ verdict }) => verdict?.state ?? "unknown", show: stateBadge },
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
