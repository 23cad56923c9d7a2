// The list of topics, and one topic.
// Model: the admin API calls a topic topic:NAME. These pages and their addresses use NAME, as SNS's clients do.
// Invariant: they offer nothing that only a queue can do.

import { post } from "../api.js";
import { milliseconds, number } from "../format.js";
import { useActivity, useLive } from "../live.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import {
  Button, Facts, Field, Heading, Icon, Problem, TOPIC_PREFIX, Verdict, stateBadge, topicLink,
} from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { Plus, html, useRef, useState } from "../vendor/libraries.js";
import { History } from "./history.js";
import { DeleteButton } from "./manage.js";
import { namedValues } from "./messages.js";
import { PromoteButton } from "./moves.js";
import { Replicas } from "./queue.js";
import { Pages, Unusable, oldest, ratesOf } from "./queues.js";
import { Settings, useSettings } from "./settings.js";
import { Subscriptions } from "./subscriptions.js";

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
    <${Heading} title="Topics" about="Each copies what is published to the queues that have subscribed.">
      <${Button} needs="administer" class="primary" onClick=${() => openDialog(html`<${NewTopic} />`)}>
        <${Icon} of=${Plus} />Create topic
      <//>
    <//>
    <${Problem} error=${list.error} />
    <${Unusable} cluster=${cluster} />
    <section class="card">
      <header>
        <input type="search" aria-label="Find a topic" placeholder="Find a topic" maxlength="256" value=${search}
          onInput=${(event) => setView({ search: event.target.value.trim(), page: 0 })} />
      </header>
      <${Table} label="Topics" partial rows=${topics}
        empty=${search ? "No topic matches." : "There are no topics yet."} columns=${[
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
  function changed() {
    found.renew();
    settings.renew();
  }
  const target = { queue: name, settings: settings.value, changed };
  const regions = topic.shadows.map((node) => cluster.node(node).region).sort();
  return html`
    <${Heading} title=${title} about=${name.endsWith(".fifo") ? "FIFO topic" : "Standard topic"}>
      ${regions.length > 0 && html`<${PromoteButton} queue=${name} regions=${regions} />`}
      <${DeleteButton} target=${target} />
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
    <${Subscriptions} topic=${topic} subscriptions=${settings.value?.subscriptions} changed=${changed} />
    <${History} queue=${name} />
    <${Settings} target=${target} error=${settings.error} />
    <${Replicas} cluster=${cluster} name=${name} sharded=${false} />`;
}

function NewTopic() {
  async function create({ name, lines }) {
    const fifo = name.endsWith(".fifo") ? { FifoTopic: "true" } : {};
    await post("topics", { name }, { attributes: { ...fifo, ...Object.fromEntries(namedValues(lines)) } });
    location.hash = `#/topics/${name.replace(TOPIC_PREFIX, "")}`;
    return `Topic ${name} is ready.`;
  }
  return html`
    <${FormDialog} title="Create a topic" verb="Create" act=${create}>
      <${Field} label="Name" name="name" required hint="A name that ends with .fifo makes a FIFO topic." />
      <${Field} label="Attributes" name="lines" tag="textarea" rows="2" hint="Optional. One Name=value in each line." />
    <//>`;
}
