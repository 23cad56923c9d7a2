// One queue: its figures, its messages, and its replicas.

import { post, randomHex } from "../api.js";
import { duration, milliseconds, number } from "../format.js";
import { useActivity, useLive, useSamples } from "../live.js";
import { Chart } from "../parts/chart.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import {
  Button, Card, Facts, Field, Heading, Icon, Problem, Verdict, queueLink, stateBadge,
} from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { Send, html, useState } from "../vendor/libraries.js";
import { purge } from "./acts.js";
import { Consumers } from "./consumers.js";
import { History } from "./history.js";
import { DeleteButton } from "./manage.js";
import { Messages, namedValues } from "./messages.js";
import { PromoteButton } from "./moves.js";
import { PauseButton, PauseNote } from "./pause.js";
import { oldest, ratesOf } from "./queues.js";
import { Settings, deadLetterMark, useSettings } from "./settings.js";

export function Queue({ cluster, name }) {
  const found = useLive("queues", { queues: name });
  const queue = found.value?.queues[0];
  const activity = useActivity([name]);
  const [depths, rates] = [useSamples(queue), useSamples(ratesOf(activity, name))];
  const settings = useSettings(name);
  const [changes, setChanges] = useState(0);
  function changed() {
    setChanges((count) => count + 1);
    found.renew();
    settings.renew();
  }
  if (!queue) {
    const missing = cluster.etcd.healthy ? "There is no such queue." : "Unknown, while etcd is unreachable.";
    return html`
      <${Heading} title=${name} about=${found.value ? missing : "Loading…"} />
      <${Problem} error=${found.error} />`;
  }
  const about = [
    deadLetterMark(settings),
    name.endsWith(".fifo") ? "FIFO queue" : "Standard queue",
    ` · visibility timeout ${duration(Number(queue.attributes.VisibilityTimeout))}`,
    ` · retention ${duration(Number(queue.attributes.MessageRetentionPeriod))}`,
    queue.dead_letter_queue && [" · dead letters go to ", queueLink(queue.dead_letter_queue)],
  ];
  const sharded = queue.shards > 1;
  const sources = settings.value?.dead_letter_sources ?? [];
  const deadLetters = sources.length > 0;
  const consumers = (settings.value || settings.error) && html`<${Consumers} queue=${name} paused=${queue.pause} />`;
  const regions = sharded
    ? cluster.regions.map((region) => region.name)
    : queue.shadows.map((node) => cluster.node(node).region).sort();
  const target = { queue: name, settings: settings.value, changed };
  const send = () => openDialog(html`<${NewMessage} queue=${name} changed=${changed} />`);
  return html`
    <${Heading} title=${name} about=${about}>
      <${PauseButton} queue=${queue} sources=${sources} rate=${settings.value?.max_rate} changed=${changed} />
      ${queue.shadows.length > 0 && html`<${PromoteButton} queue=${name} regions=${regions} shards=${queue.shards} />`}
      <${Button} needs="operate" class="risky" onClick=${() => purge(name, changed)}>Purge<//>
      <${DeleteButton} target=${target} />
      <${Button} needs="operate" class="primary" onClick=${send}><${Icon} of=${Send} />Send message<//>
    <//>
    <${Problem} error=${found.error} />
    <${Verdict} of=${queue.verdict} />
    <${PauseNote} queue=${queue} rate=${settings.value?.max_rate} changed=${changed} />
    <${Facts} kind="figures" of=${{
      Messages: number(queue.depth),
      "In flight": number(queue.in_flight),
      "Oldest message": oldest(queue),
      "Send latency": milliseconds(activity?.queues.find((one) => one.name === name)?.send_ms),
      ...(sharded ? { Shards: queue.shards } : { Primary: cluster.node(queue.primary).region }),
    }} />
    ${!deadLetters && consumers}
    <${Messages} queue=${name} depth=${queue.depth} ...${{ sharded, changes, changed, deadLetters }} />
    ${deadLetters && consumers}
    <div class="pair">
      <${Card} title="Depth">
        <${Chart} samples=${depths}
          lines=${[["Messages", (one) => one.depth], ["In flight", (one) => one.in_flight]]} />
      <//>
      <${Card} title="Messages per second">
        <${Chart} samples=${rates}
          lines=${["Sent", "Received", "Deleted"].map((label) => [label, (one) => one[label.toLowerCase()]])} />
      <//>
    </div>
    <${History} queue=${name} changed=${changed} />
    <${Settings} target=${target} error=${settings.error} />
    <${Replicas} cluster=${cluster} name=${name} sharded=${sharded} key=${sharded} />`;
}

export function Replicas({ cluster, name, sharded }) {
  const queue = useLive("status", { queue: name }).value?.queues[0];
  const rows = queue?.shards.flatMap((shard, index) => shard.replicas.map((replica) => ({
    ...replica,
    state: replica.behind && replica.state === "up" ? "behind" : replica.state,
    shard: index,
    owner: shard.owner,
    name: `${shard.shard} ${replica.node}`,
    region: cluster.node(replica.node).region,
    role: replica.node === shard.primary ? "Primary" : "Shadow",
  })));
  return html`
    <${Card} title="Replicas"
      tools=${queue && !sharded && html`<small>Owner: ${queue.owner ?? "none"}, epoch ${queue.epoch}</small>`}>
      <${Table} label="Replicas" rows=${rows} columns=${[
        sharded && { title: "Shard", value: "shard" },
        { title: "Region", value: "region", kind: "name" },
        { title: "Role", value: "role" },
        { title: "Node", value: "node" },
        sharded && { title: "Owner", value: "owner", kind: "muted" },
        { title: "State", value: "state", show: stateBadge },
        { title: "Messages", value: "messages", show: number, kind: "number" },
        { title: "Entries behind", value: "lag", show: number, kind: "number" },
      ].filter(Boolean)} />
    <//>`;
}

export const MessageFields = ({ name, rows }) => html`
  <${Field} label="Body" name="body" tag="textarea" rows=${rows} required />
  <${Field} label="Attributes" name="lines" tag="textarea" rows="2"
    hint="One name=value in each line. With a type: amount:Number=5" />
  <${Field} label="Group" name="group" required=${name.endsWith(".fifo")} />`;

export function messageOf({ body, group, lines }) {
  const typed = namedValues(lines).map(([left, value]) => {
    const [name, type = "String"] = left.split(/:(.*)/);
    return [name, { type, value }];
  });
  return { body, group, attributes: Object.fromEntries(typed) };
}

function NewMessage({ queue, changed }) {
  const [job] = useState(() => randomHex(16)); // a second try after an error sends no second message
  async function send(values) {
    const { id } = await post("messages/send", { queue, job }, messageOf(values));
    changed();
    return `Message ${id} is sent.`;
  }
  return html`
    <${FormDialog} title="Send a message to ${queue}" verb="Send" act=${send}>
      <${MessageFields} name=${queue} rows="7" />
    <//>`;
}
