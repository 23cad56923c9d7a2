// What every page knows of the cluster: /admin/regions, summed up by region.
// Invariant: it is the view of the manager that answers. One that is cut off sees all others as away.

import { counted, duration, sum } from "./format.js";
import { useLive } from "./live.js";
import { useMemo } from "./vendor/libraries.js";

const PAUSE_MS = 1_000;
const TIMEOUT_MS = 5_000;
const UNUSABLE = ["unavailable", "full", "unknown"];

export function useCluster() {
  const { value, error } = useLive("regions", {}, PAUSE_MS, TIMEOUT_MS);
  return { cluster: useMemo(() => value && describe(value), [value]), error };
}

const isUp = (process) => process.state === "up";
const countOf = (counts, { name }) => (Object.hasOwn(counts, name) ? counts[name] : 0);

function describe(answer) {
  const nodes = answer.nodes.map((node) => ({
    ...node,
    primaries: countOf(answer.primaries, node),
    shadows: countOf(answer.shadows, node),
  }));
  const managers = answer.managers.map((manager) => ({ ...manager, owned: countOf(answer.owned, manager) }));
  const names = [...new Set([...nodes, ...managers].map((process) => process.region))].sort();
  const cluster = {
    ...answer,
    nodes,
    managers,
    regions: names.map((name) => {
      const there = (process) => process.region === name;
      return region(name, nodes.filter(there), managers.filter(there));
    }),
    node: (name) => nodes.find((node) => node.name === name) ?? { name, region: name, state: "unreachable" },
  };
  return { ...cluster, health: health(cluster) };
}

// "draining" while a primary or an owner is left on these processes, and then "drained".
export const drainState = (processes) => (processes.some((one) => one.primaries || one.owned) ? "draining" : "drained");

function region(name, nodes, managers) {
  const processes = [...nodes, ...managers];
  const leaving = processes.filter((one) => one.draining);
  let state = managers.length ? "up" : "without a manager";
  if (leaving.length) state = drainState(leaving);
  if (state === "drained" && leaving.length < processes.length) state = "partly drained";
  if (!processes.every(isUp)) state = processes.some(isUp) ? "degraded" : "unreachable";
  return {
    name,
    state,
    nodes,
    managers,
    primaries: sum(nodes.map((node) => node.primaries)),
    shadows: sum(nodes.map((node) => node.shadows)),
    owned: sum(managers.map((manager) => manager.owned)),
  };
}

// The verdicts count topics, too.
function inState({ verdicts = [], topic_states = {} }, state) {
  const topics = topic_states[state] ?? 0;
  return { topics, queues: sum(verdicts.filter((one) => one.state === state).map((one) => one.count)) - topics };
}

export const unusableQueues = (cluster) => sum(UNUSABLE.map((state) => inState(cluster, state).queues));

function health(cluster) {
  const { regions, nodes, etcd, without_quorum, saturations = [] } = cluster;
  const troubled = UNUSABLE.flatMap((state) => {
    const { queues, topics } = inState(cluster, state);
    const counts = [queues && counted(queues, "queue"), topics && counted(topics, "topic")].filter(Boolean);
    return counts.length ? `${counts.join(" and ")} ${state}` : [];
  });
  troubled.push(...regions.filter(({ state }) => state !== "up").map(({ name, state }) => `${name} is ${state}`));
  troubled.push(...nodes.filter((node) => node.short_of).map((node) => `${node.name} is short of ${node.short_of}`));
  const overloads = saturations.filter((one) => one.overloaded);
  const scarce = overloads.length > 1 ? `${overloads.length} resources are` : `${overloads[0]?.name} is`;
  if (overloads.length) troubled.push(`${scarce} saturated (see Regions)`);
  if (!etcd.healthy) troubled.push(`etcd is unreachable: this view is ${duration(etcd.age_s)} old`);
  if (!troubled.length) return { tone: "good", text: "All regions are up" };
  return { tone: without_quorum ? "bad" : "warn", text: troubled.join(", ") };
}
