// A queue's history: how far back it is complete, the trace of a message, and the undo of deletes.
// Invariant: an undo gets the very times and filter whose messages were counted.

import { may, stream } from "../api.js";
import { capital, counted, duration, number, time, withMore } from "../format.js";
import { useLive } from "../live.js";
import { Body } from "../parts/body.js";
import { Dialog, closeDialog, openDialog } from "../parts/dialogs.js";
import { Button, Card, Facts, Field, Heading, Icon, Problem, Timeline, isTopic, queueLink } from "../parts/elements.js";
import { useStopWarning } from "../parts/notices.js";
import { Search, html, useEffect, useState } from "../vendor/libraries.js";
import { filledIn, namedValue } from "./messages.js";

const HISTORY_PAUSE_MS = 10_000;
const HOUR_MS = 3_600_000;
const LEFT_OUT = {
  returned: "Put back before",
  missing: "No longer in the history",
  operator_deletes: "Deleted by an operator",
  expired: "Past their deadline",
  blocked: "A dependency has failed",
  followers: "Celery sends them again",
  awaiting_redrive: "Put back, but waiting for a dead letter",
};
// The API's `without` takes these names, with commas between them.
const PROMISES = {
  order: "FIFO order", dependencies: "Dependencies", deadline: "Deadlines", "unique-key": "Unique keys",
};
const WITHOUT = [["", "Nothing"], ...Object.entries(PROMISES), [Object.keys(PROMISES).join(), "All of these"]];

function given(form) {
  const { attribute, ...rest } = Object.fromEntries(filledIn(form));
  const [name, value] = attribute ? namedValue(attribute) : [];
  return { ...rest, attributes: name && JSON.stringify({ [name]: [value] }) };
}

const AttributeField = () => html`
  <${Field} label="Attribute" name="attribute" placeholder="name=value*" pattern="[^=]+=.+" title="name=value" />`;

// Follows the answer to `query`, if there is one. `lines` has the latest line for each type, message and notice.
function useStream(method, path, query) {
  const [state, setState] = useState({});
  useEffect(() => {
    const ended = new AbortController();
    const lines = new Map();
    const show = (more) => ended.signal.aborted || setState({ query, lines: [...lines.values()], ...more });
    function onLine(line) {
      lines.set(JSON.stringify([line.type, line.queue, line.id, line.text]), line);
      show();
    }
    if (query) stream(method, path, query, onLine, ended.signal).catch((error) => show({ error }));
    return () => ended.abort();
  }, [query]);
  const { lines = [], error } = state.query === query ? state : {};
  const all = (type) => lines.filter((line) => line.type === type);
  const [end] = all("end");
  return { all, end, error, busy: Boolean(query) && !end && !error };
}

const Notices = ({ of }) => of.all("notice").map(({ text }) => html`<p class="note">${capital(text)}.</p>`);

export function Trace({ name }) {
  const bodies = may("read") ? 1 : undefined;
  const [query, setQuery] = useState(name && { text: name, bodies });
  const found = useStream("GET", "trace", query);
  const stories = found.all("message");
  function search(event) {
    event.preventDefault();
    setQuery({ ...given(event.target), bodies });
  }
  const more = found.end?.more ? ", the newest. There are more: narrow the search" : "";
  return html`
    <${Heading} title="Trace" about="What happened to a message, in all queues and topics, also after it is gone." />
    <${Card} title="Find a message" tools=${!bodies && html`<small>A search for text needs the role read.</small>`}>
      <form class="filters" role="search" onSubmit=${search}>
        <${Field} label=${bodies ? "Id or text" : "Id"} name="text" maxlength="500" defaultValue=${name} autofocus />
        ${bodies && html`<${AttributeField} />`}
        <${Field} label="Queue" name="queue" placeholder="All" />
        <button class="primary"><${Icon} of=${Search} />Trace</button>
      </form>
    <//>
    <${Problem} error=${found.error} />
    <p class="muted" role="status">
      ${found.busy ? "Searching…" : found.end && `Found ${counted(stories.length, "message")}${more}.`}
    </p>
    <${Notices} of=${found} />
    ${stories.map((story) => html`<${Story} key=${story.queue + story.id} ...${story} />`)}`;
}

function Story({ id, body, call, steps, waits_in, gaps, dependents = [] }) {
  const events = steps.map((step) => ({
    when: time(step.time_ms), text: html`${queueLink(step.queue)}: <bdi>${step.text}</bdi>`,
  }));
  return html`
    <${Card} title="Message ${id}"
      tools=${waits_in.length > 0 && html`<small>It is still in ${waits_in.join(", ")}.</small>`}>
      <div class="stack story">
        <${Timeline} label="Steps of ${id}" events=${events} />
        ${dependents.map((one) => html`<p class="note">Task ${one} depends on it.</p>`)}
        ${gaps.map((gap) => html`<p class="note warn">This is incomplete: ${gap}.</p>`)}
        ${body !== undefined && html`<${Body} text=${call ?? body} />`}
      </div>
    <//>`;
}

export function History({ queue, changed }) {
  const { value, error } = useLive("history", { queue }, HISTORY_PAUSE_MS);
  const hasNone = value?.seconds === 0;
  const undo = () => openDialog(html`<${Undo} queue=${queue} changed=${changed} />`);
  const period = value?.seconds ? duration(value.seconds) : "The nodes' default period";
  return html`
    <${Card} title="History"
      tools=${!isTopic(queue) && !hasNone && html`<${Button} needs="operate" onClick=${undo}>Undo deletes<//>`}>
      ${error && html`<p class="note">Unknown now: ${error.message}</p>`}
      ${value && !error && html`<${Facts} of=${{
        "Kept for": hasNone ? "This keeps no history." : `${period}, if the disk budget allows`,
        "Complete since": !hasNone && time(value.horizon_ms || value.created_ms),
      }} />`}
    <//>`;
}

function Undo({ queue, changed }) {
  const [hourAgo] = useState(() => new Date(Date.now() - HOUR_MS).toISOString().slice(0, 19));
  const [query, setQuery] = useState();
  const [earlier, setEarlier] = useState(0);
  const run = useStream("POST", "undo", query);
  const [found, isReal] = [query?.dry_run && run.end, query && !query.dry_run];
  useEffect(() => () => isReal && changed(), [isReal, run.busy]);
  const soFar = counted(run.all("progress")[0]?.messages ?? 0, "message");
  useStopWarning(isReal && !run.end, () => `The undo in ${queue} has stopped after at least ${soFar}.`);
  function count(event) {
    event.preventDefault();
    const { since, until, ...rest } = given(event.target);
    const times = { since_ms: Date.parse(`${since}Z`), until_ms: until && Date.parse(`${until}Z`) };
    setQuery({ queue, ...times, ...rest, dry_run: 1 });
  }
  function putBack() {
    setEarlier(found.returned);
    setQuery({ ...query, until_ms: run.all("replay")[0].until_ms, dry_run: undefined });
  }
  const moment = { type: "datetime-local", step: 1 };
  return html`
    <${Dialog} title="Undo deletes in ${queue}">
      <form class="stack" onSubmit=${count} onInput=${() => setQuery(undefined)}>
        <fieldset class="stack" disabled=${isReal}>
          <div class="pair">
            <${Field} label="Deleted after (UTC)" name="since" ...${moment} defaultValue=${hourAgo} required />
            <${Field} label="And before (UTC)" name="until" ...${moment} />
            <${Field} label="Consumer" name="consumer" placeholder="Key, address or worker" />
            <${Field} label="Function" name="function" />
            <${Field} label="Body contains" name="body" maxlength="500" />
            <${AttributeField} />
            <${Field} label="Messages per second" name="rate" type="number" min="1" placeholder="No limit" />
            <${Field} label="If history is missing" name="partial" options=${[["", "Stop"], [1, "Do the rest"]]} />
            <${Field} label="Deleted again after an undo" name="again" options=${[["", "Leave out"], [1, "Put back"]]} />
            <${Field} label="Deleted by an operator" name="operator_deletes"
              options=${[["", "Leave out"], [1, "Put back"]]} />
            <${Field} label="Give up where needed" name="without" options=${WITHOUT} />
          </div>
        </fieldset>
        <${Outcome} run=${run} isReal=${isReal} earlier=${earlier} />
        <div class="row end">
          <${Button} onClick=${closeDialog}>${isReal && run.busy ? "Stop" : "Close"}<//>
          ${!isReal && html`<button class=${found ? "" : "primary"} aria-disabled=${run.busy}>Count</button>`}
          ${found?.messages > 0 && !found.refusals?.length && html`
            <${Button} class="primary" onClick=${putBack}>Put back ${counted(found.messages, "message")}<//>`}
          ${isReal && run.error && html`<${Button} class="primary" onClick=${() => setQuery({ ...query })}>Resume<//>`}
        </div>
      </form>
    <//>`;
}

// A manager that resumes an undo counts its first part as returned. Only `earlier` had returned before the undo began.
function Outcome({ run, isReal, earlier }) {
  const end = run.end && isReal
    ? { ...run.end, messages: run.end.messages + run.end.returned - earlier, returned: earlier }
    : run.end;
  const [[progress], [range]] = [run.all("progress"), run.all("replay")];
  const inWords = (text) => capital(text).replace(/add --without (.*)/, (_, name) => `give up “${PROMISES[name]}”`);
  const underWay = isReal ? `Putting back… ${number(progress?.messages ?? 0)} so far` : "Counting…";
  const done = end && `${isReal ? "Put back" : "To put back"}: ${counted(end.messages, "message")}.`;
  const counts = Object.entries(LEFT_OUT).map(([name, text]) => [text, end?.[name] > 0 && number(end[name])]);
  return html`
    <p role="status"><strong>${run.busy ? underWay : done}</strong></p>
    ${end && html`<p class="muted">The range is from ${time(range.since_ms)} to ${time(range.until_ms)}.</p>`}
    <${Problem} error=${run.error} />
    ${end?.refusals?.map((text) => html`<p class="note warn">${inWords(text)}.</p>`)}
    <${Notices} of=${run} />
    ${counts.some(([, count]) => count) && html`<${Facts} of=${Object.fromEntries(counts)} />`}
    ${end?.horizon_ms > 0 && html`
      <p class="note warn">This is incomplete: the history begins at ${time(end.horizon_ms)}.</p>`}
    ${end?.dependents > 0 && html`
      <p class="note warn">
        Tasks that depend on them have run, and do not run again (${end.dependents}):${" "}
        ${withMore(end.dependent_ids, end.dependents)}
      </p>`}`;
}
