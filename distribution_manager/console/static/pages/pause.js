// Pausing and resuming a queue.
// Invariant: all attempts of a dialog have one job id, so a late one cannot undo what somebody has done since.

import { post, randomHex } from "../api.js";
import { counted, time } from "../format.js";
import { FormDialog, confirmAct, openDialog } from "../parts/dialogs.js";
import { Button, Field, Icon } from "../parts/elements.js";
import { Pause, Play, html, useState } from "../vendor/libraries.js";

const ENDS = [
  ["", "When somebody resumes it"], [900, "After 15 minutes"], [3_600, "After 1 hour"], [21_600, "After 6 hours"],
  [86_400, "After 1 day"],
];

// `sources`: the queues whose dead letters it takes.
export function PauseButton({ queue, sources, rate, changed }) {
  const [dialog, icon, text] = queue.pause ? [ResumeQueue, Play, "Resume queue"] : [PauseQueue, Pause, "Pause queue"];
  return html`
    <${Button} needs="operate" onClick=${() => openDialog(html`<${dialog} ...${{ queue, sources, rate, changed }} />`)}>
      <${Icon} of=${icon} />${text}
    <//>`;
}

// Says why the queue holds its messages back, if it does.
export function PauseNote({ queue: { name, pause }, rate, changed }) {
  if (pause) {
    return html`
      <p class="note warn" role="status">
        <strong>Paused</strong> by ${pause.by} since ${time(pause.since_ms)}
        ${pause.until_ms && `, until ${time(pause.until_ms)}`}${pause.reason ? html`: <bdi>${pause.reason}</bdi>` : "."}
      </p>`;
  }
  function lift() {
    const query = { queue: name, max_rate: 0, job: randomHex(16) };
    const text = "Consumers then get messages as fast as they ask. If their code declares a limit, the next worker that "
      + "starts sets it again.";
    const act = () => post("max-rate", query).then(changed).then(() => `Queue ${name} has no rate limit.`);
    confirmAct({ title: `Remove the rate limit of ${name}`, verb: "Remove", text, act });
  }
  return rate && html`
    <p class="note info row">
      Consumers get at most ${typeof rate === "number" ? `${counted(rate, "message")} per second` : rate} (MaxRate).
      <${Button} needs="operate" onClick=${lift}>Remove the limit<//>
    </p>`;
}

function PauseQueue({ queue: { name }, sources, changed }) {
  const [job] = useState(() => randomHex(16));
  async function pause({ reason, seconds }) {
    await post("pause", { queue: name, job, reason, seconds: seconds || undefined });
    changed();
    return `Queue ${name} is paused.`;
  }
  return html`
    <${FormDialog} title="Pause ${name}" verb="Pause" act=${pause}>
      <p>Consumers in all regions get no more messages, and can finish those that they have. Sends go on.</p>
      ${sources.length > 0 && html`
        <p class="note warn">This is a dead-letter queue. To stop the failures, pause ${sources.join(" or ")}.</p>`}
      <${Field} label="Reason" name="reason" maxlength="256" />
      <${Field} label="Ends" name="seconds" options=${ENDS} />
    <//>`;
}

function ResumeQueue({ queue: { name, depth, shards }, rate: limit, changed }) {
  const [job] = useState(() => randomHex(16));
  async function resume({ rate }) {
    await post("unpause", { queue: name, job, max_rate: rate || undefined });
    changed();
    return `Queue ${name} delivers messages again.`;
  }
  return html`
    <${FormDialog} title="Resume ${name}" verb="Resume" act=${resume}>
      <p>The queue has ${counted(depth, "message")}.</p>
      ${shards === 1 && html`
        <${Field} label="Limit (messages per second)" name="rate" type="number" min="1"
          placeholder=${limit ?? "None"}
          hint="Sets MaxRate, so that the backlog does not flood your consumers. It stays until you remove it." />`}
    <//>`;
}
