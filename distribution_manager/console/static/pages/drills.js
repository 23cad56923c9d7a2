// Drills, as they have told the cluster of themselves: shadowq/drill_report.py has the fields.
// Invariant: the page does not say that a report is genuine. Only `shadowq drill verify` can.

import { number, time } from "../format.js";
import { useLive } from "../live.js";
import { Card, Facts, Heading, Problem, Timeline, stateBadge, toneOf } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { html } from "../vendor/libraries.js";

const seconds = (value) => (value == null ? "–" : `${value.toFixed(2)} s`);
const count = (title, value) => ({ title, value, show: number, kind: "number" });

export function Drills() {
  const { value, error } = useLive("drills");
  const link = (title, { id }) => html`<a href="#/drills/${id}">${title}</a>`;
  return html`
    <${Heading} title="Drills" about="Failovers under load, with measured recovery time and data loss." />
    <${Problem} error=${error} />
    <${Card} title="The last 50 drills" tools=${html`<small>Start one with <code>shadowq drill run</code></small>`}>
      <${Table} label="Drills" id="id" rows=${value?.drills} empty="No drill has run on this cluster yet." columns=${[
        { title: "Scenario", value: "title", show: link, kind: "name" },
        { title: "Verdict", value: "state", show: stateBadge },
        { title: "Began", value: "began", show: time, kind: "muted" },
        { title: "Recovery time", value: "recovery_s", show: seconds, kind: "number" },
        count("Messages lost", "lost"),
      ]} />
    <//>`;
}

export function Drill({ name }) {
  const { value, error } = useLive("drills", { id: name });
  if (!value) return html`<${Heading} title="Drill" /><${Problem} error=${error} />`;
  const { facts, report, folder } = value.drill;
  const inFault = (at) => facts.faults.some((fault) => fault.ordered_s <= at && at < (fault.ended_s ?? Infinity));
  const events = facts.events.map(({ at_s, text }) => ({
    when: `${at_s.toFixed(1)} s`,
    tone: inFault(at_s) ? "warn" : "plain",
    text,
  }));
  return html`
    <${Heading} title=${facts.title} about=${facts.purpose}>${stateBadge(value.state)}<//>
    <${Problem} error=${error} />
    ${value.state === "running" && html`
      <p class="note info">This drill is running. <a href="#/regions">Watch the regions.</a></p>`}
    ${value.state === "silent" && html`
      <p class="note warn">This drill has stopped reporting. See <code>shadowq drill repair</code>.</p>`}
    ${report && html`<${Report} report=${report} />`}
    <${Card} title="What was done"><${Timeline} label="Steps" events=${events} /><//>
    <${Card} title="Evidence" tools=${html`<small>Check the folder with <code>shadowq drill verify</code></small>`}>
      <${Facts} of=${{
        Began: time(facts.began),
        "Run by": facts.operator,
        "Signed files": html`<code>${folder}</code>`,
        Signer: html`<code>${facts.signer}</code>`,
      }} />
    <//>`;
}

// The caveats are those beside the verdict of the signed report, in drills/report/document.py.
function Report({ report }) {
  const caveats = [
    ...report.facts.left ?? [],
    ...report.facts.local ? ["This was a rehearsal on one machine."] : [],
    ...report.kinder?.length ? ["A real outage can be harsher than this one.", ...report.kinder] : [],
  ];
  const measured = (text, { problems }) => [text, ...problems].map((line) => html`<p>${line}</p>`);
  return html`
    <p class="note ${toneOf(report.verdict)}">${report.summary}</p>
    ${caveats.length > 0 && html`<p class="note warn">${caveats.join(" ")}</p>`}
    <${Facts} kind="figures" of=${{
      "Recovery time": seconds(report.recovery_s),
      "Messages lost": number(report.lost),
      "Calls checked": number(report.calls),
      Faults: `${report.facts.faults.length} of ${report.facts.faults_planned}`,
    }} />
    <${Card} title="Promises">
      <${Table} label="Promises" rows=${report.checks} columns=${[
        { title: "Promised", value: "promised", kind: "text" },
        { title: "Measured", value: "measured", show: measured, kind: "text muted" },
        { title: "Result", value: "result", show: stateBadge },
      ]} />
    <//>
    <div class="pair">
      <${Card} title="Recovery by region">
        <${Table} label="Recovery" rows=${report.recoveries} empty="Nothing was measured." columns=${[
          { title: "Clients in", value: (one) => `${one.region}${one.endpoint_away ? " (away)" : ""}`, kind: "name" },
          count("Fault", (one) => one.fault + 1),
          { title: "Longest gap", value: "recovery_s", show: seconds, kind: "number" },
          count("Failed calls", "failed_calls"),
        ]} />
      <//>
      <${Card} title="Messages by region">
        <${Table} label="Messages" rows=${report.messages} empty="Nothing was sent." columns=${[
          { title: "Sent in", value: "region", kind: "name" },
          count("Acknowledged", "acknowledged"),
          count("Delivered", "delivered"),
          count("Lost", "lost"),
        ]} />
      <//>
    </div>`;
}
