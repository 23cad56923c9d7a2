// The list of topics, and one topic with its subscriptions.
// Model: the admin API calls a topic topic:NAME. These pages and their addresses use NAME, as SNS's clients do.
// Invariant: they offer nothing that only a queue can do.

import { milliseconds, number } from "../format.js";
import { useActivity, useLive } from "../live.js";
import {
  Card, Facts, Folded, Heading, Problem, TOPIC_PREFIX, Verdict, queueLink, stateBadge, topicLink,
} from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html, useRef, useState } from "../vendor/libraries.js";
import { History } from "./history.js";
import { PromoteButton } from "./moves.js";
import { Replicas } from "./queue.js";
import { Pages, Unusable, oldest, ratesOf } from "./queues.js";
import { Settings, useSettings } from "./settings.js";

const STUCK_S = 10; // a copy for a queue that works leaves within a few round trips

const isStuck = (topic) => topic.depth > 0 && topic.oldest_s >= STUCK_S;

function state(topic) {
  const availability = topic.verdict?.state ?? "unknown";
  if (availability === "unavailable") return availability;
  if (isStuck(topic)) return "stuck";
  return topic.missing_subscribers.length ? "missing-queue" : topic.denying_subscribers.length ? "denied" : availability;
}

export function Topics({ cluster }) {
  const [{ search, page }, setView] = useState({ search: "", page: 0 });
  const shown = useRef([]);
  const activity = useActivity(shown.current);
  const list = useLive("queues", { topics: 1, search, page });
  const topics = list.value?.queues;
  shown.current = topics?.map((topic) => topic.name);
  return html`
    <${Heading} title="Topics" about="Each copies what is published to the queues that have subscribed." />
    <${Problem} error=${list.error} />
    <${Unusable} cluster=${cluster} />
    <section class="card">
      <header>
        <input type="search" aria-label="Find a topic" placeholder="Find a topic" maxlength="256" value=${search}
          onInput=${(event) => setView({ search: event.target.value.trim(), page: 0 })} />
      </header>
      <${Table} label="Topics" partial rows=${topics}
        empty=${search ? "No topic matches." : "There are no topics yet. Create one with an SNS client."} columns=${[
        { title: "Name", value: "name", show: topicLink, kind: "name" },
        { title: "State", value: state, show: stateBadge },
        { title: "Subscriptions", value: "subscriptions", show: number, kind: "number" },
        { title: "Messages waiting", value: "depth", show: number, kind: "number" },
        { title: "Longest wait", value: oldest, kind: "number" },
        { title: "Published/s", value: ({ name }) => ratesOf(activity, name)?.sent, show: number, kind: "number" },
        { title: "Primary", value: ({ primary }) => cluster.node(primary).region },
      ]} />
      <${Pages} noun="topic" list=${list} page=${page} turn=${(to) => setView({ search, page: to })} />
    </section>`;
}

export function Topic({ cluster, name: title }) {
  const name = TOPIC_PREFIX + title;
  const found = useLive("queues", { queues: name });
  const topic = found.value?.queues[0];
  const activity = useActivity([name]);
  const settings = useSettings(name);
  if (!topic) {
    const missing = cluster.etcd.healthy ? "There is no such topic." : "Unknown, while etcd is unreachable.";
    return html`
      <${Heading} title=${title} about=${found.value ? missing : "Loading…"} />
      <${Problem} error=${found.error} />`;
  }
  const regions = topic.shadows.map((node) => cluster.node(node).region).sort();
  return html`
    <${Heading} title=${title} about=${name.endsWith(".fifo") ? "FIFO topic" : "Standard topic"}>
      ${regions.length > 0 && html`<${PromoteButton} queue=${name} regions=${regions} />`}
    <//>
    <${Problem} error=${found.error} />
    <${Verdict} of=${topic.verdict} />
    ${isStuck(topic) && html`
      <p class="note warn" role="alert">Copies are stuck. Open the queues for which they wait to see why.</p>`}
    <${Facts} kind="figures" of=${{
      Subscriptions: number(topic.subscriptions),
      "Messages waiting": number(topic.depth),
      "Longest wait": oldest(topic),
      "Published per second": number(ratesOf(activity, name)?.sent),
      "Publish latency": milliseconds(activity?.queues.find((one) => one.name === name)?.send_ms),
      Primary: cluster.node(topic.primary).region,
    }} />
    <${Subscriptions} topic=${topic} subscriptions=${settings.value?.subscriptions} />
    <${History} queue=${name} />
    <${Settings} queue=${name} settings=${settings} />
    <${Replicas} cluster=${cluster} name=${name} sharded=${false} />`;
}

// Copies may still wait for a queue that has unsubscribed. It keeps a row until they have arrived.
function Subscriptions({ topic, subscriptions }) {
  const replicas = useLive("status", { queue: topic.name, consumption: 1 }).value?.queues[0]?.replicas ?? [];
  const [newest] = replicas.filter((one) => "outbox" in one).sort((one, other) => other.applied_seq - one.applied_seq);
  const lanes = new Map(Object.entries(newest?.outbox?.lanes ?? {}));
  const others = [...lanes.keys()].filter((queue) => !subscriptions?.some((one) => one.queue === queue));
  const stateOf = (row) => ("raw" in row ? "subscribed" : "not subscribed");
  const rows = subscriptions && [...subscriptions, ...others.map((queue) => ({ queue }))].map((row) => ({
    ...row,
    waiting: newest && (lanes.get(row.queue)?.messages ?? 0),
    state: topic.missing_subscribers.includes(row.queue) ? "missing-queue"
      : topic.denying_subscribers.includes(row.queue) ? "denied" : stateOf(row),
  }));
  const filter = (text, { filters_body, raw }) => (text
    ? html`${filters_body ? "Body: " : "Attributes: "}<${Folded} text=${text} />`
    : raw === undefined ? "–" : "All messages");
  return html`
    <${Card} title="Subscriptions">
      <${Table} label="Subscriptions" id="queue" rows=${rows} empty="None: what is published is dropped." columns=${[
        { title: "Queue", value: "queue", show: queueLink, kind: "name" },
        { title: "State", value: "state", show: stateBadge },
        { title: "Copies waiting", value: "waiting", show: number, kind: "number" },
        { title: "Delivery", value: ({ raw }) => (raw === undefined ? null : raw ? "Raw" : "Envelope") },
        { title: "Filter", value: "filter_policy", show: filter, kind: "text" },
        { title: "Dead-letter queue", value: "dead_letter_queue", show: (queue) => (queue ? queueLink(queue) : "–") },
      ]} />
    <//>`;
}
