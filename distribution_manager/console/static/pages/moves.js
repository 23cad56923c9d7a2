// Promotions and drains. Invariant: "safe to stop" is said only while a manager says so.

import { post } from "../api.js";
import { capital, counted, milliseconds, number, time, withMore } from "../format.js";
import { useLive } from "../live.js";
import { FormDialog, confirmAct, openDialog } from "../parts/dialogs.js";
import { Badge, Button, Card, Field, Heading, Icon, queueLink } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { ArrowLeftRight, html, useState } from "../vendor/libraries.js";

const DRAIN_PAUSE_MS = 3_000; // each answer looks at all queues

const shardLink = (queue, row) => [queueLink(queue), "shard" in row && html`<small>, shard ${row.shard}</small>`];

export function Moves({ cluster }) {
  const regions = cluster.regions.map(({ name }) => name);
  const places = [...regions, ...cluster.nodes.map(({ name }) => name)];
  const { promotions, promotion_count } = cluster;
  const cut = promotion_count > promotions?.length
    && `: the newest ${promotions.length} of ${number(promotion_count)}`;
  const endButton = (_, { name }) => html`<${DrainButton} cluster=${cluster} name=${name} />`;
  return html`
    <${Heading} title="Promotions & drains" about="Move one queue, or empty a node or region before maintenance.">
      <${Button} needs="operate" onClick=${() => openDialog(html`<${Drain} names=${places} />`)}>Start a drain<//>
      <${Button} needs="operate" class="primary" onClick=${() => openDialog(html`<${Promote} regions=${regions} />`)}>
        Promote a queue
      <//>
    <//>
    <${Card} title="Drains">
      <${Table} label="Drains" rows=${cluster.drains} empty="Nothing is being drained." columns=${[
        { title: "Node or region", value: "name", kind: "name" },
        { title: "Kind", value: (drain) => (drain.evacuate ? "Evacuation" : "Drain") },
        { title: "Since", value: "since_ms", show: time, kind: "muted" },
        { title: "Progress", show: (_, { name }) => html`<${DrainProgress} name=${name} />`, kind: "text" },
        { title: "Acts", show: endButton, kind: "acts" },
      ]} />
    <//>
    <${Card} title="Recent promotions" tools=${html`<small>The last one of each queue${cut}</small>`}>
      <${Table} label="Promotions" id=${(row) => `${row.queue} ${row.shard}`} rows=${promotions}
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
  if (error || !value) return html`<${Badge} tone="plain">${error ? `Unknown: ${error.message}` : "Asking…"}<//>`;
  const [[tone, text], stuck] = [progressOf(value), value.stuck ?? []];
  return html`
    <${Badge} tone=${stuck.length ? "bad" : tone}>${text}<//>
    ${stuck.map(({ queues, count, reason }) => html`<p>${withMore(queues, count)} cannot leave: ${reason}.</p>`)}`;
}

function progressOf(drain) {
  const queues = (names) => counted(names.length, "queue");
  if (drain.evacuated) return ["good", "Safe to stop and forget"];
  if (!drain.drained) return ["info", `${queues([...new Set([...drain.primaries, ...drain.owners])])} to move`];
  if (drain.evacuating) return ["info", `${number(drain.holding.length + drain.unlisted)} replicas to move`];
  const others = drain.earlier_drains?.length ? ` and ${drain.earlier_drains.join(", ")}` : "";
  return drain.safe ? ["good", "Safe to stop"] : ["bad", `Stopping it${others} would halt ${queues(drain.without_quorum)}`];
}

export function DrainButton({ cluster, name }) {
  const drain = cluster.drains.find((one) => one.name === name);
  const kind = drain?.evacuate ? "evacuation" : "drain";
  const begin = () => openDialog(html`<${Drain} names=${[name]} />`);
  const end = () => confirmAct({
    title: `End the ${kind} of ${name}`,
    text: "Primaries, owners and new replicas may be placed on it again.",
    verb: `End ${kind}`,
    act: () => post("drain", { name, undo: 1 }).then(() => `The ${kind} of ${name} has ended.`),
  });
  const verb = drain ? `End ${kind}` : "Drain";
  return html`<${Button} needs="operate" aria-label="${verb}: ${name}" onClick=${drain ? end : begin}>${verb}<//>`;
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

export const PromoteButton = (props) => html`
  <${Button} needs="operate" onClick=${() => openDialog(html`<${Promote} ...${props} />`)}>
    <${Icon} of=${ArrowLeftRight} />Promote
  <//>`;

function Promote({ queue, regions, shards }) {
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
