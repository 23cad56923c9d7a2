// Promotions and drains. Invariant: "safe to stop" is said only while a manager says so.

import { may, post } from "../api.js";
import { capital, counted, milliseconds, number, time } from "../format.js";
import { useLive } from "../live.js";
import { FormDialog, confirmAct, openDialog } from "../parts/dialogs.js";
import { Badge, Card, Field, Heading, queueLink } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html, useState } from "../vendor/libraries.js";

const DRAIN_PAUSE_MS = 3_000; // each answer looks at all queues

const shardLink = (queue, row) => [queueLink(queue), "shard" in row && html`<small>, shard ${row.shard}</small>`];

export function Moves({ cluster }) {
  const regions = cluster.regions.map(({ name }) => name);
  const places = [...regions, ...cluster.nodes.map(({ name }) => name)];
  const endButton = (_, { name }) => html`<${DrainButton} cluster=${cluster} name=${name} />`;
  return html`
    <${Heading} title="Promotions & drains" about="Move one queue, or empty a node or region before maintenance.">
      ${may("operate") && html`
        <button onClick=${() => openDialog(html`<${Drain} names=${places} />`)}>Start a drain</button>
        <button class="primary" onClick=${() => openDialog(html`<${Promote} regions=${regions} />`)}>
          Promote a queue
        </button>`}
    <//>
    <${Card} title="Drains">
      <${Table} label="Drains" rows=${cluster.drains} empty="Nothing is being drained." columns=${[
        { title: "Node or region", value: "name", kind: "name" },
        { title: "Kind", value: (drain) => (drain.evacuate ? "Evacuation" : "Drain") },
        { title: "Since", value: "since_ms", show: time, kind: "muted" },
        { title: "Progress", show: (_, { name }) => html`<${DrainProgress} name=${name} />` },
        { title: "Acts", show: endButton, kind: "acts" },
      ]} />
    <//>
    <${Card} title="Recent promotions" tools=${html`<small>The last one of each queue</small>`}>
      <${Table} label="Promotions" id=${(row) => `${row.queue} ${row.shard}`} rows=${cluster.promotions}
        empty="No primary has moved yet." columns=${[
        { title: "Queue", value: "queue", show: shardLink, kind: "name" },
        { title: "New primary", value: "primary" },
        { title: "Cause", value: "cause", show: capital },
        { title: "When", value: "at_ms", show: time, kind: "muted" },
      ]} />
    <//>`;
}

function DrainProgress({ name }) {
  const { value, error } = useLive("drain", { name }, DRAIN_PAUSE_MS);
  const [tone, text] = value && !error ? progressOf(value) : ["plain", "Asking…"];
  return html`<${Badge} tone=${tone}>${text}<//>`;
}

function progressOf(drain) {
  const queues = (names) => counted(names.length, "queue");
  if (drain.evacuated) return ["good", "Safe to stop and forget"];
  if (drain.evacuating && drain.without_place.length) return ["bad", `No eligible node for ${queues(drain.without_place)}`];
  if (!drain.drained) return ["info", `${queues([...new Set([...drain.primaries, ...drain.owners])])} to move`];
  if (drain.evacuating) return ["info", `${number(drain.holding.length + drain.unlisted)} replicas to move`];
  const others = drain.earlier_drains?.length ? ` and ${drain.earlier_drains.join(", ")}` : "";
  return drain.safe ? ["good", "Safe to stop"] : ["bad", `Stopping it${others} would halt ${queues(drain.without_quorum)}`];
}

export function DrainButton({ cluster, name }) {
  const drained = cluster.drains.some((drain) => drain.name === name);
  const begin = () => openDialog(html`<${Drain} names=${[name]} />`);
  const end = () => confirmAct({
    title: `End the drain of ${name}`,
    text: "Primaries, owners and new replicas may be placed on it again.",
    verb: "End drain",
    act: () => post("drain", { name, undo: 1 }).then(() => `The drain of ${name} has ended.`),
  });
  const verb = drained ? "End drain" : "Drain";
  return may("operate") && html`
    <button aria-label="${verb}: ${name}" onClick=${drained ? end : begin}>${verb}</button>`;
}

function Drain({ names }) {
  const [path, setPath] = useState("drain");
  async function drain({ name }) {
    await post(path, { name });
    location.hash = "#/moves";
    return `Queues are leaving ${name}.`;
  }
  return html`
    <${FormDialog} title="Start a drain" verb=${capital(path)} danger=${path === "evacuate"} act=${drain}>
      <${Field} label="Node or region" name="name" options=${names.map((name) => [name, name])} />
      <${Field} label="What leaves" name="path" hint="Clients are served meanwhile." options=${[
        ["drain", "Primaries and owners: for maintenance"],
        ["evacuate", "All replicas, too: for decommissioning"],
      ]} onChange=${(event) => setPath(event.target.value)} />
    <//>`;
}

export function Promote({ queue, regions, shards }) {
  async function promote(values) {
    const done = await post("promote", { queue, ...values });
    const shard = values.shard ? `, shard ${values.shard},` : "";
    return `The primary of ${done.queue}${shard} is ${done.primary}, after ${milliseconds(done.took_ms)}.`;
  }
  return html`
    <${FormDialog} title="Promote ${queue ?? "a queue"}" verb="Promote" act=${promote}>
      ${!queue && html`<${Field} label="Queue" name="queue" required />`}
      ${shards > 1 && html`
        <${Field} label="Shard" name="shard" type="number" min="0" max=${shards - 1} placeholder="All"
          hint="Each returns to its own region later, unless the queue has Failback=false." />`}
      <${Field} label="To region" name="to" options=${regions.map((name) => [name, name])}
        hint="The shadow there becomes the primary. Clients are served meanwhile." />
    <//>`;
}
