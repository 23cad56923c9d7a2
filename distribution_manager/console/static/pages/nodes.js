// The processes of the cluster: nodes, managers and etcd.

import { post } from "../api.js";
import { drainState } from "../cluster.js";
import { mebibytes, number, percent, time } from "../format.js";
import { useLive } from "../live.js";
import { confirmAct } from "../parts/dialogs.js";
import { Badge, Button, Card, Heading, stateBadge } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html } from "../vendor/libraries.js";
import { DrainButton } from "./moves.js";

const PROCESS = [
  { title: "Name", value: "name", kind: "name" },
  { title: "Region", value: "region" },
  { title: "State", value: "state", show: processState },
  { title: "Release", value: "version", kind: "muted" },
];

function processState(state, process) {
  const { draining, short_of } = process;
  if (short_of) return html`<${Badge} tone="bad">Short of ${short_of}<//>`;
  return stateBadge(state === "up" && draining ? drainState([process]) : state);
}

const forget = (node) => confirmAct({
  title: `Forget ${node}`,
  text: "Only for a node that will not return. The cluster refuses it if that is not safe.",
  verb: "Forget",
  danger: true,
  act: () => post("forget", { node }).then(() => `The cluster has forgotten ${node}.`),
});

const STORAGE_PAUSE_MS = 5_000;
const trouble = (count) => (count ? html`<${Badge} tone="bad">${number(count)}<//>` : "0");

function Storage() {
  const nodes = useLive("storage", {}, STORAGE_PAUSE_MS).value?.nodes;
  const rows = nodes?.map((one) => ({ ...one, name: one.node, lost: one.lost.length }));
  return rows && html`
    <${Card} title="Data at rest">
      <${Table} label="Data at rest" rows=${rows} empty="No node answers." columns=${[
        { title: "Node", value: "name", kind: "name" },
        { title: "Encryption keys", show: (_, row) => row.keys_in_use.join(", "), kind: "code" },
        { title: "Last scrub", value: "scrubbed_ms", show: (moment) => (moment ? time(moment) : "–") },
        { title: "Running scrub", show: (_, { scrub }) => mebibytes(scrub?.read_bytes), kind: "number" },
        { title: "Damaged", value: "damaged", show: trouble, kind: "number" },
        { title: "Repaired", value: "repaired", show: number, kind: "number" },
        { title: "Resynced", value: "resynced", show: number, kind: "number" },
        { title: "Lost", value: "lost", show: trouble, kind: "number" },
      ]} />
    <//>`;
}

export function Nodes({ cluster }) {
  const acts = (_, { name, state }) => html`
    ${state !== "up" && html`
      <${Button} needs="administer" class="risky" aria-label="Forget: ${name}" onClick=${() => forget(name)}>
        Forget
      <//>`}
    <${DrainButton} cluster=${cluster} name=${name} />`;
  return html`
    <${Heading} title="Nodes" about="Nodes store the queues. Managers serve the clients, and store nothing." />
    <${Card} title="Nodes">
      <${Table} label="Nodes" rows=${cluster.nodes} empty="No node has joined yet." columns=${[
        ...PROCESS,
        { title: "Primaries", value: "primaries", show: number, kind: "number" },
        { title: "Shadows", value: "shadows", show: number, kind: "number" },
        { title: "CPU", value: "cpu", show: percent, kind: "number" },
        { title: "Memory", value: "memory_bytes", show: mebibytes, kind: "number" },
        { title: "Disk free", value: "disk_free", show: percent, kind: "number" },
        { title: "Acts", show: acts, kind: "acts" },
      ]} />
    <//>
    <${Storage} />
    <${Card} title="Managers">
      <${Table} label="Managers" rows=${cluster.managers} empty="No manager is registered." columns=${[
        ...PROCESS,
        { title: "SQS endpoint", value: "endpoint", kind: "code" },
        { title: "Owns", value: "owned", show: number, kind: "number" },
      ]} />
    <//>
    <${Card} title="etcd" tools=${html`<code>${cluster.etcd.endpoint}</code>${stateBadge(cluster.etcd.state)}`} />`;
}
