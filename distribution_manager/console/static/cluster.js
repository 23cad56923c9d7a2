// What every page knows of the cluster: /admin/regions, summed up by region, and what has changed while we watched.
// Invariant: it is the view of the manager that answers. One that is cut off sees all others as away.

import { counted, duration, sum } from "./format.js";
import { useLive } from "./live.js";
import { useMemo, useRef } from "./vendor/libraries.js";

const PAUSE_MS = 1_000;
const TIMEOUT_MS = 5_000;
const EVENTS_MAX = 50;
const SAME_MOVE_MS = 30_000;

export function useCluster() {
  const { value, error } = useLive("regions", {}, PAUSE_MS, TIMEOUT_MS);
  const last = useRef();
  return { cluster: useMemo(() => value && (last.current = describe(value, last.current)), [value]), error };
}

const isUp = (process) => process.state === "up";
const countOf = (counts, { name }) => (Object.hasOwn(counts, name) ? counts[name] : 0);

function describe(answer, before) {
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
  return { ...cluster, health: health(cluster), events: before ? eventsAfter(before, cluster) : [] };
}

function region(name, nodes, managers) {
  const processes = [...nodes, ...managers];
  let state = managers.length ? "up" : "without a manager"; // one that has failed soon leaves the registry
  if (processes.some((one) => one.draining)) state = "draining";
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

function health({ regions, nodes, etcd, without_quorum, verdicts = [], saturations = [] }) {
  const troubled = regions.filter(({ state }) => state !== "up").map(({ name, state }) => `${name} is ${state}`);
  troubled.push(...nodes.filter((node) => node.short_of).map((node) => `${node.name} is short of ${node.short_of}`));
  for (const state of ["full", "unknown"]) {
    const count = sum(verdicts.filter((one) => one.state === state).map((one) => one.count));
    if (count) troubled.push(`${counted(count, "queue")} ${state}`);
  }
  const overloads = saturations.filter((one) => one.overloaded);
  const scarce = overloads.length > 1 ? `${overloads.length} resources are` : `${overloads[0]?.name} is`;
  if (overloads.length) troubled.push(`${scarce} saturated (see Regions)`);
  const stale = etcd.healthy ? [] : [`etcd is unreachable: this view is ${duration(etcd.age_s)} old`];
  const stopped = `${counted(without_quorum, "queue")} unavailable`;
  if (without_quorum) return { tone: "bad", text: [stopped, ...stale].join(", ") };
  troubled.push(...stale);
  return troubled.length ? { tone: "warn", text: troubled.join(", ") } : { tone: "good", text: "All regions are up" };
}

// The newest first. Many queues take minutes to move: that is one event, so that it does not push out its cause.
function eventsAfter(before, now) {
  const up = ({ nodes, managers }) => [...nodes, ...managers].filter(isUp).map((process) => process.name);
  const only = (one, other) => up(one).filter((name) => !up(other).includes(name));
  const at = Date.now();
  let events = [
    ...only(now, before).map((name) => ({ at, tone: "good", text: `${name} is up` })),
    ...only(before, now).map((name) => ({ at, tone: "bad", text: `${name} went down` })),
    ...before.events,
  ];
  for (const { name: to, primaries } of now.regions) {
    const gained = primaries - (before.regions.find(({ name }) => name === to)?.primaries ?? 0);
    const created = sum(Object.values(now.primaries)) !== sum(Object.values(before.primaries));
    if (gained <= 0 || created) continue;
    const begun = events.find((event) => event.to === to && at - event.at < SAME_MOVE_MS);
    const count = gained + (begun?.count ?? 0);
    const text = `${counted(count, "primary", "primaries")} moved to ${to}`;
    events = [{ at, tone: "info", text, to, count }, ...events.filter((event) => event !== begun)];
  }
  return events.slice(0, EVENTS_MAX);
}
