// The list of queues, with those in trouble first.
// Invariant: the browser has one page of it, however many queues there are.

import { get, post } from "../api.js";
import { unusableQueues } from "../cluster.js";
import { capital, counted, duration, number, rate, sum, withMore } from "../format.js";
import { useActivity, useLive, useLoaded } from "../live.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import {
  Button, Facts, Field, Heading, Icon, Pager, Problem, isTopic, queueLink, stateBadge, toneOf,
} from "../parts/elements.js";
import { PAGE_ROWS, Table } from "../parts/table.js";
import { Plus, html, useEffect, useRef, useState } from "../vendor/libraries.js";
import { namedValues } from "./messages.js";

const RANKS = {
  All: null,
  Deepest: (queue) => queue.depth,
  Oldest: (queue) => queue.oldest_s,
  Busiest: (queue) => queue.per_second.operations,
};
const SHARES_PAUSE_MS = 5_000;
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
  const { queues, troubles } = list.value ?? {};
  shown.current = queues?.map((queue) => queue.name);
  const create = () => openDialog(html`<${NewQueue} cluster=${cluster} />`);
  const shares = useShares(queues ?? []);
  const total = (counter) => number(activity && sum(activity.managers.map((one) => one.per_second?.[counter] ?? 0)));
  return html`
    <${Heading} title="Queues" about="Backlog, throughput and placement of each queue.">
      <${Button} needs="administer" class="primary" onClick=${create}><${Icon} of=${Plus} />Create queue<//>
    <//>
    <${Facts} kind="figures" of=${{
      Queues: number(cluster.queue_count),
      "In trouble": inTrouble(troubles, unusableQueues(cluster)),
      "Sent per second": total("sent"),
      "Received per second": total("received"),
      "Deleted per second": total("deleted"),
      "Failed requests/s": total("failed"),
    }} />
    <${Problem} error=${list.error} />
    <${Unusable} cluster=${cluster} />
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
      <${Table} label="Queues" partial columns=${columns(cluster, activity, shares)}
        rows=${RANKS[rank] && !activity ? null : queues}
        empty=${cluster.queue_count ? "No queue matches." : "There are no queues yet."} />
      ${RANKS[rank]
        ? html`<footer><small>The ${rank.toLowerCase()} queues, ${PAGE_ROWS} at most</small></footer>`
        : html`<${Pages} noun="queue" list=${list} page=${page} turn=${(to) => setView({ ...view, page: to })} />`}
    </section>
    ${troubles?.notices.length > 0 && html`<small>Troubles may be missed: ${troubles.notices.join("; ")}.</small>`}`;
}

// The pages of /admin/queues. If the list has shrunk, it turns back to the last one.
export function Pages({ noun, list, page, turn }) {
  const matches = list.value?.matches;
  const pages = Math.max(1, Math.ceil((matches ?? 0) / PAGE_ROWS));
  useEffect(() => void (!list.stale && page >= pages && turn(pages - 1)), [list.stale, page, pages]);
  return html`
    <${Pager} text="${counted(matches, noun)}, page ${page + 1} of ${number(pages)}"
      previous=${page > 0 && (() => turn(page - 1))} next=${page + 1 < pages && (() => turn(page + 1))} />`;
}

// A queue may be in both counts, so together they give only a lower bound.
function inTrouble(troubles, unusable) {
  const count = Math.max(troubles?.queues.length ?? 0, unusable);
  if (!count) return number(troubles?.queues.length);
  const more = troubles?.more || (unusable > 0 && troubles?.queues.length > 0);
  const tone = unusable ? "bad" : toneOf(troubles.queues[0].trouble.state);
  return html`<span class="toned ${tone}">${number(count)}${more && "+"}</span>`;
}

export const Unusable = ({ cluster }) => cluster.verdicts?.filter((one) => one.state !== "available").map((one) => html`
  <p class="note ${toneOf(one.state)}">
    <strong>${capital(one.state)}: ${withMore(one.queues, one.count)}</strong><br />
    ${capital(one.reason)}. ${one.advice}
  </p>`);

// Whose messages are in the dead-letter queues that these queues share. Only the first step of each count is taken.
function useShares(queues) {
  const shared = queues.filter((one) => one.shares_dead_letter_queue && one.dead_letters > 0);
  const names = [...new Set(shared.map((one) => one.dead_letter_queue))].sort();
  async function count(signal) {
    const steps = new Map();
    for (const queue of names) steps.set(queue, await get("messages/causes", { queue }, { signal }));
    return steps;
  }
  return useLoaded(count, names.join(), SHARES_PAUSE_MS).value;
}

function deadLetters({ name, dead_letters, dead_letter_queue, shares_dead_letter_queue }, shares) {
  if (!dead_letters || !shares_dead_letter_queue) return dead_letters > 0 && counted(dead_letters, "dead letter");
  const step = shares?.get(dead_letter_queue);
  const own = step?.groups.find((group) => group.source === name)?.count;
  if (!own) return Boolean(step?.cursor) && "Shared dead letters";
  return `${step.cursor ? "≥ " : ""}${counted(own, "dead letter")}`;
}

// The most urgent one.
function Troubles({ of }) {
  const [first, ...others] = of?.queues ?? [];
  return first && html`
    <p class="note ${toneOf(first.trouble.state)}">
      <strong>${first.name}</strong>: ${first.trouble.problem}
      ${others.length > 0 && ` · ${counted(others.length, "more queue is", "more queues are")} in trouble`}
      ${of.more && ", and others that are not listed first"}
    </p>`;
}

// A queue that cannot be used has a worse problem than its consumers.
function state(queue, shares) {
  const { verdict, trouble, dead_letter_queue } = queue;
  const availability = verdict?.state ?? "unknown";
  const text = deadLetters(queue, shares) || (trouble?.state === "failing" && "Dead letters");
  const link = dead_letter_queue && text && html`
    <a href="#/queues/${encodeURIComponent(dead_letter_queue)}" title=${dead_letter_queue}>${text}</a>`;
  return html`${stateBadge(trouble && availability !== "unavailable" ? trouble.state : availability)}${link}`;
}

function columns(cluster, activity, shares) {
  const now = (counter) => ({ value: ({ name }) => ratesOf(activity, name)?.[counter], show: number, kind: "number" });
  const lately = (counter) => ({ value: (queue) => queue.per_second?.[counter], show: rate, kind: "number" });
  function place(name) {
    const { region, state } = cluster.node(name);
    return html`<span class="place ${toneOf(state)}">${region}${state !== "up" && " (away)"}</span>`;
  }
  const primary = (node, { shards }) => (shards > 1 ? `${shards} shards` : place(node));
  function shadows(nodes, { shards }) {
    if (shards > 1 || !nodes.length) return "–";
    const away = nodes.toSorted().filter((node) => cluster.node(node).state !== "up");
    const regions = nodes.map((node) => cluster.node(node).region).sort().join(", ");
    return away.length ? away.map(place) : html`<span class="place good" title=${regions}>${nodes.length} up</span>`;
  }
  return [
    { title: "Name", value: "name", show: queueLink, kind: "name" },
    { title: "State", value: (queue) => queue, show: (queue) => state(queue, shares), kind: "state" },
    { title: "Messages", value: "depth", show: number, kind: "number" },
    { title: "In flight", value: "in_flight", show: number, kind: "number" },
    { title: "Oldest", value: oldest, kind: "number" },
    { title: "Sent/s", ...now("sent") },
    { title: "Deleted/s", ...now("deleted") },
    { title: "Retries/s", ...lately("retried") },
    { title: "Dead letters/s", ...lately("dead_letters") },
    { title: "Primary", value: "primary", show: primary, kind: "text" },
    { title: "Shadows", value: "shadows", show: shadows, kind: "text muted" },
  ];
}

function NewQueue({ cluster }) {
  async function create({ name, dead_letter_queue, receives, lines, ...fields }) {
    const attributes = Object.fromEntries([...Object.entries(fields).filter((one) => one[1]), ...namedValues(lines)]);
    const made = await post("queues", { name }, { attributes, dead_letter_queue, receives_max: Number(receives) });
    location.hash = `#/queues/${name}`;
    const dead = made.created_dead_letter_queue;
    return dead ? `Queues ${name} and ${dead} are ready.` : `Queue ${name} is ready.`;
  }
  const regions = [["", "Automatic"], ...cluster.regions.map(({ name }) => [name, name])];
  return html`
    <${FormDialog} title="Create a queue" verb="Create" act=${create}>
      <${Field} label="Name" name="name" required maxlength="80"
        hint="A name that ends with .fifo makes a FIFO queue." />
      <div class="pair">
        <${Field} label="Primary region" name="PreferredPrimaryRegion" options=${regions} />
        <${Field} label="Visibility timeout (s)" name="VisibilityTimeout" type="number" min="0" placeholder="30" />
        <${Field} label="Dead-letter queue" name="dead_letter_queue" placeholder="None"
          hint="It is created if necessary." />
        <${Field} label="Maximum receives" name="receives" type="number" min="1" required defaultValue="10" />
      </div>
      <${Field} label="Other attributes" name="lines" tag="textarea" rows="2" hint="One Name=value in each line." />
    <//>`;
}
