// Changes and deletes a queue or a topic. The manager validates everything, as it does for SQS and SNS.
// Invariant: each request has the id of the queue that was shown, so it never reaches a later one of that name.

import { get, post, randomHex } from "../api.js";
import { capital, counted, number, withMore } from "../format.js";
import { useLoaded } from "../live.js";
import { FormDialog, openDialog } from "../parts/dialogs.js";
import { Button, Card, Field, Folded, Problem, TOPIC_PREFIX, isTopic } from "../parts/elements.js";
import { warn } from "../parts/notices.js";
import { Table } from "../parts/table.js";
import { html, useState } from "../vendor/libraries.js";

const SCHEDULE = "Schedule.";
const LOSSES = new Map([
  ["MessageRetentionPeriod", "Messages that are older than this are deleted."],
  ["HistorySeconds", "History that is older than this is deleted."],
]);

const titleOf = (name) => (isTopic(name) ? `topic ${name.slice(TOPIC_PREFIX.length)}` : `queue ${name}`);
const rowsOf = (values) => Object.keys(values).sort().map((name) => ({ name, text: values[name] }));

// A second try of the same change has the same job id, so it cannot undo what somebody has done since.
export function useJob() {
  const [jobs] = useState(() => new Map());
  return (change) => {
    const key = JSON.stringify(change);
    if (!jobs.has(key)) jobs.set(key, randomHex(16));
    return jobs.get(key);
  };
}

// `target`: the `queue`'s name, its `settings`, and `changed`.
function useChange({ queue, settings, changed }) {
  const jobOf = useJob();
  return (change) => post("queues/change", { queue, id: settings.id, job: jobOf(change) }, change).then(changed);
}

function SettingsTable({ kind, values, dialog, mayChange = () => true }) {
  const button = (_, { name }) => mayChange(name) && html`
    <${Button} needs="administer" aria-label="Change: ${name}" onClick=${() => openDialog(dialog(name))}>Change<//>`;
  const title = `${capital(kind)}s`;
  return html`
    <${Card} title=${title} tools=${html`
      <${Button} needs="administer" onClick=${() => openDialog(dialog())}>Set ${kind}<//>`}>
      <${Table} label=${title} rows=${rowsOf(values)} empty="None." columns=${[
        { title: "Name", value: "name", kind: "name" },
        { title: "Value", value: "text", show: (text) => html`<${Folded} text=${text} />`, kind: "text" },
        { title: "Acts", show: button, kind: "acts" },
      ]} />
    <//>`;
}

export function AttributesAndTags({ target }) {
  const { attributes = {}, settable = [], tags } = target.settings;
  return html`
    <${SettingsTable} kind="attribute" values=${attributes} mayChange=${(name) => settable.includes(name)}
      dialog=${(name) => html`<${SetAttribute} target=${target} name=${name} />`} />
    <${SettingsTable} kind="tag" values=${tags}
      dialog=${(name) => html`<${SetTag} target=${target} name=${name} />`} />`;
}

// Only now is the schedule's message fetched.
export function changeSchedule(target, schedule) {
  const open = (settings) =>
    openDialog(html`<${SetAttribute} target=${{ ...target, settings }} name=${SCHEDULE + schedule} />`);
  get("queue-settings", { queue: target.queue, bodies: 1 }).then(open, (error) => warn(error.message));
}

function SetAttribute({ target, name: given }) {
  const { queue, settings: { attributes, settable, schedules } } = target;
  const [chosen, setChosen] = useState(given ?? settable[0]);
  const change = useChange(target);
  async function save({ schedule = "", value }) {
    if (schedules.some((one) => one.name === schedule)) throw new Error(`there is a schedule ${schedule} already`);
    await change({ attributes: { [chosen + schedule]: value.trim() } });
    return `${chosen}${schedule} is ${value.trim() ? "set" : "removed"}.`;
  }
  const options = [...settable.map((name) => [name, name]), ...isTopic(queue) ? [] : [[SCHEDULE, "A new schedule"]]];
  return html`
    <${FormDialog} title="Change ${titleOf(queue)}" verb="Save" danger=${LOSSES.has(chosen)} act=${save}>
      ${!given && html`
        <${Field} label="Attribute" options=${options} onChange=${(event) => setChosen(event.target.value)} />`}
      ${chosen === SCHEDULE && html`<${Field} label="Name of the schedule" name="schedule" required />`}
      <${Field} key=${chosen} label=${given ?? "Value"} name="value" tag="textarea" rows="4"
        defaultValue=${attributes[chosen]} placeholder=${chosen === SCHEDULE ? '{"cron": "@daily", "body": "…"}' : ""}
        hint=${LOSSES.get(chosen) ?? "An empty value removes an optional attribute."} />
    <//>`;
}

function SetTag({ target, name }) {
  const change = useChange(target);
  const save = ({ key = name, value }) =>
    change({ tags: { [key]: value || null } }).then(() => `The tag ${key} is ${value ? "set" : "removed"}.`);
  return html`
    <${FormDialog} title="Tag ${titleOf(target.queue)}" verb="Save" act=${save}>
      ${!name && html`<${Field} label="Key" name="key" required />`}
      <${Field} label=${name ?? "Value"} name="value" defaultValue=${name && target.settings.tags[name]}
        required=${!name} hint=${name && "An empty value removes the tag."} />
    <//>`;
}

export function DeleteButton({ target }) {
  const [dialog, text] = isTopic(target.queue) ? [DeleteTopic, "Delete topic"] : [DeleteQueue, "Delete queue"];
  const open = () => openDialog(html`<${dialog} ...${target} />`);
  return html`<${Button} needs="administer" class="risky" off=${!target.settings} onClick=${open}>${text}<//>`;
}

async function remove(query) {
  await post("queues/delete", query);
  location.hash = isTopic(query.queue) ? "#/topics" : "#/queues";
  return `The ${titleOf(query.queue)} is deleted.`;
}

const DeleteTopic = ({ queue, settings: { id, subscriptions } }) => html`
  <${FormDialog} title="Delete ${titleOf(queue)}" verb="Delete" danger act=${() => remove({ queue, id })}>
    <p>
      This also removes its history and its subscriptions, of which it has ${number(subscriptions.length)}. Their queues
      stay. It cannot be undone.
    </p>
  <//>`;

// If messages have arrived since the count, the manager refuses, and the dialog counts again.
function DeleteQueue({ queue, settings: { id, dead_letter_sources: sources, dead_letter_source_count: count } }) {
  const { value, error, renew } = useLoaded((signal) => get("queues/contents", { queue }, { signal }));
  function act({ uncounted }) {
    if (!value && !uncounted) throw new Error("its messages are not counted");
    return remove({ queue, id, bound: uncounted ? undefined : value.bound }).finally(renew);
  }
  const held = value ? `${counted(value.messages, "message")} (${number(value.in_flight)} in flight)` : "its messages";
  return html`
    <${FormDialog} title="Delete ${titleOf(queue)}" verb=${value || error ? "Delete" : "Counting…"} danger act=${act}>
      <p>This deletes the queue with <strong>${held}</strong> and its history. It cannot be undone.</p>
      <${Problem} error=${error} />
      ${count > 0 && html`<p class="note warn">It is the dead-letter queue of ${withMore(sources, count)}.</p>`}
      <${Field} label="If it has messages that were not counted" name="uncounted"
        options=${[["", "Keep the queue"], [1, "Delete them, too"]]} />
    <//>`;
}
