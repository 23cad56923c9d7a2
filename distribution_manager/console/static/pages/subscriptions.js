// A topic's subscriptions, and the test publish that tells which of them a message would reach.

import { post } from "../api.js";
import { capital, number } from "../format.js";
import { useLive } from "../live.js";
import { Dialog, FormDialog, closeDialog, confirmAct, openDialog, useSubmit } from "../parts/dialogs.js";
import { Badge, Button, Card, Field, Folded, Problem, queueLink, stateBadge } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html, useState } from "../vendor/libraries.js";
import { useJob } from "./manage.js";
import { MessageFields, messageOf } from "./queue.js";

const DELIVERIES = [["false", "In an SNS envelope"], ["true", "Raw"]];
const SCOPES = [["MessageAttributes", "The attributes"], ["MessageBody", "The body"]];
const NEW = { RawMessageDelivery: "false", FilterPolicyScope: "MessageAttributes" };

const optionalLink = (queue) => (queue ? queueLink(queue) : "–");

// Copies may still wait for a queue that has unsubscribed. It keeps a row until they have arrived.
export function Subscriptions({ topic, subscriptions, changed }) {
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
  const state = (text, { replay_status }) => [stateBadge(text), replay_status && html`<p>Replay: ${replay_status}</p>`];
  const filter = (text, { filters_body, raw }) => (text
    ? html`${filters_body ? "Body: " : "Attributes: "}<${Folded} text=${text} />`
    : raw === undefined ? "–" : "All messages");
  const edit = (row) => openDialog(html`<${Subscription} topic=${topic.name} row=${row} changed=${changed} />`);
  const acts = (_, row) => row.id && html`
    <${Button} needs="administer" aria-label="Change: ${row.queue}" onClick=${() => edit(row)}>Change<//>
    <${Button} needs="administer" class="risky" aria-label="Unsubscribe: ${row.queue}"
      onClick=${() => unsubscribe(topic.name, row, changed)}>Unsubscribe<//>`;
  const tools = html`
    <${Button} needs="operate" onClick=${() => openDialog(html`<${TestPublish} topic=${topic.name} />`)}>
      Test a publish
    <//>
    <${Button} needs="administer" onClick=${() => edit()}>Subscribe a queue<//>`;
  return html`
    <${Card} title="Subscriptions" tools=${tools}>
      <${Table} label="Subscriptions" id="queue" rows=${rows} empty="None: what is published is dropped." columns=${[
        { title: "Queue", value: "queue", show: queueLink, kind: "name" },
        { title: "State", value: "state", show: state },
        { title: "Copies waiting", value: "waiting", show: number, kind: "number" },
        { title: "Delivery", value: ({ raw }) => (raw === undefined ? null : raw ? "Raw" : "Envelope") },
        { title: "Filter", value: "filter_policy", show: filter, kind: "text wide" },
        { title: "Dead-letter queue", value: "dead_letter_queue", show: optionalLink, kind: "text" },
        { title: "Acts", show: acts, kind: "acts" },
      ]} />
    <//>`;
}

const unsubscribe = (topic, { id, queue }, changed) => confirmAct({
  title: `Unsubscribe ${queue} from ${topic}`,
  text: "The queue gets nothing that is published from now on. It keeps its messages.",
  verb: "Unsubscribe",
  danger: true,
  act: () => post("subscriptions/remove", { topic, id }).then(changed).then(() => `Queue ${queue} is unsubscribed.`),
});

// `row`: the subscription to change, if it is no new one. Only what was edited is sent.
function Subscription({ topic, row, changed }) {
  const before = { ...NEW, ...Object.fromEntries(Object.entries(row?.attributes ?? {}).filter((one) => one[1])) };
  const jobOf = useJob();
  async function save({ queue = row.queue, dead, ...values }) {
    const edited = Object.entries(values).filter(([name, value]) => value !== (before[name] ?? ""));
    const body = { attributes: Object.fromEntries(edited) };
    if (body.attributes.FilterPolicy) body.attributes.FilterPolicyScope = values.FilterPolicyScope;
    if (dead && dead !== row?.dead_letter_queue) body.dead_letter_queue = dead;
    if (!dead && row?.dead_letter_queue) body.attributes.RedrivePolicy = "";
    const query = { topic, job: jobOf([queue, body]) };
    if (row) await post("subscriptions/change", { ...query, id: row.id }, body);
    else await post("subscriptions", { ...query, queue }, body);
    changed();
    return row ? `The subscription of ${queue} is changed.` : `Queue ${queue} is subscribed.`;
  }
  const choice = (label, name, options) => html`
    <${Field} ...${{ label, name, options }} defaultValue=${before[name]} />`;
  const policy = (label, name, rows, hint) => html`
    <${Field} ...${{ label, name, rows, hint }} tag="textarea" defaultValue=${before[name]} />`;
  return html`
    <${FormDialog} title=${row ? `Change the subscription of ${row.queue}` : `Subscribe to ${topic}`}
      verb=${row ? "Save" : "Subscribe"} act=${save}>
      ${!row && html`<${Field} label="Queue" name="queue" required />`}
      <div class="pair">
        ${choice("Delivery", "RawMessageDelivery", DELIVERIES)}
        ${choice("The filter reads", "FilterPolicyScope", SCOPES)}
      </div>
      ${policy("Filter policy", "FilterPolicy", 4, 'Such as {"event": ["paid"]}. Empty: all messages')}
      <${Field} label="Dead-letter queue" name="dead" placeholder="None" defaultValue=${row?.dead_letter_queue} />
      ${policy("Replay policy", "ReplayPolicy", 2, "Optional. Sends earlier messages of the topic's history again.")}
    <//>`;
}

// The answer goes as soon as the message is edited.
function TestPublish({ topic }) {
  const [rows, setRows] = useState();
  const { onSubmit, busy, error } = useSubmit(async (values) => {
    const deduplication_id = topic.endsWith(".fifo") ? "test" : "";
    setRows((await post("topics/test", { topic }, { ...messageOf(values), deduplication_id })).subscriptions);
  });
  const verdict = (matches) => html`<${Badge} tone=${matches ? "good" : "plain"}>${matches ? "Yes" : "No"}<//>`;
  return html`
    <${Dialog} title="Test a publish to ${topic}" wide>
      <form class="stack" onSubmit=${onSubmit} onInput=${() => setRows(undefined)}>
        <p>Nothing is published.</p>
        <${MessageFields} name=${topic} rows="3" />
        <${Problem} error=${error} />
        <div class="row end">
          <${Button} onClick=${closeDialog}>Done<//>
          <button class="primary" aria-disabled=${busy}>Test</button>
        </div>
      </form>
      ${rows && html`
        <${Table} label="Matches" id="queue" rows=${rows} empty="The topic has no subscriptions." columns=${[
          { title: "Queue", value: "queue", kind: "name" },
          { title: "Would get it", value: "matches", show: verdict },
          { title: "Why not", value: ({ reason }) => reason && capital(reason), kind: "text" },
        ]} />`}
    <//>`;
}
