// The page on which a failover is watched: each region with what it serves, the round trips between them, and events.

import { counted, milliseconds, number, percent, sum, time } from "../format.js";
import { useActivity, useLive, useSamples } from "../live.js";
import { Chart } from "../parts/chart.js";
import { Card, Facts, Heading, Timeline, stateBadge, toneOf } from "../parts/elements.js";
import { Saturations } from "../parts/saturation.js";
import { Table } from "../parts/table.js";
import { html } from "../vendor/libraries.js";
import { DrainButton } from "./moves.js";

const EVENTS_MAX = 50; // as in admin/monitoring/failure_log.py

export function Regions({ cluster }) {
  const [requests, clusters] = [useSamples(useActivity()), useSamples(cluster)];
  const lines = (valueOf) => cluster.regions.map(({ name }) => [name, (sample) => valueOf(sample, name)]);
  return html`
    <${Heading} title="Regions" about="Who serves the queues right now." />
    <div class="regions">
      ${cluster.regions.map((region) => html`<${Region} key=${region.name} region=${region} cluster=${cluster} />`)}
    </div>
    <${Saturations} of=${cluster.saturations} />
    <div class="pair">
      <${Card} title="Primaries"><${Chart} samples=${clusters} lines=${lines(primariesIn)} /><//>
      <${Card} title="Requests per second"><${Chart} samples=${requests} lines=${lines(requestsIn)} /><//>
      <${Latencies} cluster=${cluster} />
      <${Events} cluster=${cluster} />
    </div>`;
}

function Events({ cluster: { events, moves = [], watched_since_ms, answered_by } }) {
  const changed = ({ at_ms, name, state }) => (
    { at_ms, tone: toneOf(state), text: `${name} ${state === "up" ? "is up" : "went down"}` });
  const moved = ({ at_ms, region, count }) => (
    { at_ms, tone: "info", text: `${counted(count, "primary", "primaries")} moved to ${region}` });
  const all = [...events.map(changed), ...moves.map(moved)].sort((one, other) => other.at_ms - one.at_ms);
  const shown = all.slice(0, EVENTS_MAX).map((event) => ({ ...event, when: time(event.at_ms).slice(5, -4) }));
  return html`
    <${Card} title="Recent events" tools=${all.length >= EVENTS_MAX && html`<small>The last ${EVENTS_MAX}</small>`}>
      ${all.length ? html`<${Timeline} label="Events" events=${shown} />` : html`<p class="empty">None.</p>`}
      <footer><small>Failures are known since ${answered_by} started, at ${time(watched_since_ms)}.</small></footer>
    <//>`;
}

const primariesIn = ({ regions }, name) => regions.find((region) => region.name === name)?.primaries;

function requestsIn({ managers }, name) {
  const answering = managers.filter((manager) => manager.region === name && manager.per_second);
  return answering.length ? sum(answering.map((manager) => manager.per_second.operations)) : null;
}

function Region({ region, cluster }) {
  function up(kind, processes) {
    const count = processes.filter(({ state }) => state === "up").length;
    const tone = !processes.length ? "warn" : count < processes.length ? "bad" : "good";
    return html`<span class="place ${tone}">${processes.length ? `${count}/${processes.length}` : "No"} ${kind}</span>`;
  }
  return html`
    <section class="card region ${toneOf(region.state)}" aria-label=${region.name}>
      <header><h2>${region.name}</h2>${stateBadge(region.state)}</header>
      <${Facts} kind="counts"
        of=${{ Primaries: number(region.primaries), Shadows: number(region.shadows), Owners: number(region.owned) }} />
      <footer>
        <small>${up("nodes", region.nodes)}${up("managers", region.managers)}</small>
        <${DrainButton} cluster=${cluster} name=${region.name} />
      </footer>
    </section>`;
}

// What was measured before a region went away is not shown.
function Latencies({ cluster }) {
  const away = cluster.regions.filter(({ state }) => state === "unreachable").map(({ name }) => name);
  const rows = useLive("latency").value?.pairs.map((pair) => ({
    ...(pair.regions.some((name) => away.includes(name)) ? {} : pair),
    name: pair.regions.join(" – "),
  }));
  return html`
    <${Card} title="Measured latencies">
      <${Table} label="Latencies" rows=${rows} empty="There is only one region." columns=${[
        { title: "Between", value: "name", kind: "name" },
        { title: "Round trip", value: "round_trip_ms", show: milliseconds, kind: "number" },
        { title: "Jitter", value: "jitter_ms", show: milliseconds, kind: "number" },
        { title: "Loss", value: "loss", show: percent, kind: "number" },
      ]} />
    <//>`;
}
