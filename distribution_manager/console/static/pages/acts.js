// Acts on the messages that match, and their export.
// Model: as cli/queues/messages.py. The page asks for one step after the other; to pause is to ask for none. A dry run
// comes first, unless the act is on a group of causes.js, which is counted already. The tab remembers the place of an
// act, so that it can go on after a reload or a new sign-in.
// Invariants: all steps of an act have one job id, also those that are repeated. So each message is acted on once.
// An act reaches no message that came after its `bound` was taken, and no more than the `most` that were confirmed.

import { get, post, randomHex, session } from "../api.js";
import { capital, counted, number, time } from "../format.js";
import { Dialog, FormDialog, closeDialog, openDialog } from "../parts/dialogs.js";
import { Button, Facts, Field, Problem } from "../parts/elements.js";
import { useStopWarning } from "../parts/notices.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";

const ACTS = {
  redrive: { done: "redriven", about: "Each goes back to the queue that dead-lettered it." },
  move: { done: "moved", about: "Each keeps its options, and gets a new time.", needsTarget: true },
  copy: { done: "copied", about: "Each copy keeps its options, and gets a new time.", needsTarget: true },
  release: {
    done: "released",
    about: "Each becomes visible now. If a consumer still has it, a second one may get it."
  },
  delete: { done: "deleted", about: "Only an undo from the queue's history can bring them back." },
};
const LEFT_OUT = {
  in_flight: "in flight, and left alone",
  without_source: "without a queue to go back to",
  expired: "past their deadline, and left alone",
  gone: "had just left the queue",
};
const LATER = "Messages that arrive after the count are left alone.";
const START = { cursor: "0", held: 0, examined: 0, done: 0, in_flight: 0, without_source: 0, expired: 0, gone: 0 };
const EXPORT_PAGE_MESSAGES = 1_000;
const EXPORT_BYTES_MAX = 256 * 2 ** 20;
const RATES = [...[1, 10, 100, 1_000].map((rate) => [rate, `${number(rate)} per second`]), ["", "No limit"]];
export const RATE_DEFAULT = "100";

export const RateField = ({ rate, setRate }) => html`
  <${Field} label="Rate" options=${RATES} value=${rate} onChange=${(event) => setRate(event.target.value)} />`;

export const newJob = (queue, act) => ({ queue, act, job: randomHex(16), bodies: 1 });

export function purge(queue, changed) {
  const job = { ...newJob(queue, "delete"), job: `purge-${randomHex(16)}` };
  openDialog(html`<${DryRun} title="Purge ${queue}" job=${job} rate="" changed=${changed} />`);
}

export function ActButtons({ queue, filter, rate = "", changed, off }) {
  function begin(act) {
    const count = ({ to }) => {
      openDialog(html`<${DryRun} job=${{ ...newJob(queue, act), ...filter, to }} rate=${rate} changed=${changed} />`);
    };
    if (!ACTS[act].needsTarget) return count({});
    openDialog(html`
      <${FormDialog} title="${capital(act)} messages" verb="Count them" act=${count}>
        <${Field} label="To queue" name="to" required hint="An existing queue of the same type (standard or FIFO)." />
      <//>`);
  }
  return Object.keys(ACTS).map((act) => html`
    <${Button} needs="operate" class=${act === "delete" && "risky"} off=${off} onClick=${() => begin(act)}>
      ${capital(act)}
    <//>`);
}

export function reopenAct(queue, changed) {
  const { job, facts, place } = JSON.parse(sessionStorage.getItem("act")) ?? {};
  if (job?.queue === queue) openDialog(html`<${Act} job=${job} facts=${facts} from=${place} changed=${changed} />`);
}

// Calls `step(place)` until the queue ends, and adds up the counts. An error pauses.
// `settled()`: a promise of the place once the step that is under way has ended.
function useSteps(step, from) {
  const [{ place, busy, error }, setState] = useState({ place: from ?? START });
  const [paused, setPaused] = useState(Boolean(from));
  const last = useRef(place);
  useLayoutEffect(() => {
    if (paused || busy || !place.cursor) return;
    setState({ place, busy: true });
    const stepping = step(place).then((answer) => after(place, answer));
    last.current = stepping.catch(() => place);
    stepping.then((next) => setState({ place: next }), (error) => {
      setPaused(true);
      setState({ place, error });
    });
  }, [paused, busy, place]);
  const toggle = { onClick: () => setPaused(!paused), children: paused ? "Resume" : "Pause" };
  return { place, error, toggle, paused: paused && !busy, ended: !place.cursor, settled: async () => last.current };
}

function after(place, { cursor, waiting, ...answer }) {
  const sums = ["examined", "done", ...Object.keys(LEFT_OUT)].map((name) => [name, place[name] + (answer[name] ?? 0)]);
  return { ...Object.fromEntries(sums), cursor, waiting, held: place.held || answer.held };
}

async function actStep(job, { cursor, done }) {
  const most = job.id ? 1 : job.most;
  const answer = await post("messages", { ...job, cursor, most: most && most - done });
  return done + answer.done >= most ? { ...answer, cursor: null } : answer;
}

function Scope({ of, facts }) {
  const filters = facts ?? {
    Id: of.id,
    "Body contains": of.body,
    Attribute: of.attributes && Object.entries(JSON.parse(of.attributes))[0].join("="),
    State: of.state,
    Group: of.group,
    "Dead letter of": of.source,
    "Sent before": of.until_ms && time(of.until_ms),
    "Sent after": of.since_ms && time(of.since_ms),
  };
  const none = !Object.values(filters).some(Boolean) && html`<strong>None: every message</strong>`;
  const rate = of.rate && `${number(Number(of.rate))} per second`;
  const where = { Cluster: session.cluster, Queue: of.queue, To: of.to };
  return html`<${Facts} of=${{ ...where, ...filters, Filter: none, Rate: rate, "Gives up": of.without }} />`;
}

// Offers to count again without what a refusal names, or without the deadlines that leave messages out.
function Consent({ job, steps: { error, place, ended }, changed }) {
  const lost = /add --without ([a-z-]+)$/.exec(error?.message ?? "")?.[1] ?? (ended && place.expired > 0 && "deadline");
  const without = [job.without, lost].filter(Boolean).join(",");
  const next = { ...job, ...newJob(job.queue, job.act), without, bound: undefined, most: undefined, rate: undefined };
  const count = () => openDialog(html`<${DryRun} key=${without} job=${next} rate=${job.rate ?? ""} changed=${changed} />`);
  return lost && html`<div class="row"><button class="risky" onClick=${count}>Count again without ${lost}</button></div>`;
}

// A step whose answer was lost is repeated, even by the browser itself, and then counts only what was left to do.
// So the count of an act is exact only once it has reached the number that was confirmed.
const tally = (done, isShort) => `${isShort ? "at least " : ""}${counted(done, "message")}`;

// `last`: the button that takes the place of Pause at the end. `expected`: how many will match, if that is known.
function Progress({ steps: { place, paused, ended, error, toggle }, label, done, leave, last, expected }) {
  const notes = Object.entries(LEFT_OUT)
    .flatMap(([name, text]) => (place[name] ? `${number(place[name])} ${text}` : []));
  if (place.waiting) notes.push(`waiting: ${place.waiting}`);
  const isShort = (ended || paused) && place.done < expected;
  if (isShort && ended) notes.push(`${number(expected)} were counted before`);
  const share = expected ? place.done / expected : place.examined / (place.held || Infinity);
  return html`
    <div class="progress">
      <small>${label}: ${ended ? "finished" : paused ? "paused" : "running"}</small>
      <strong role="status" aria-busy=${!ended && !paused}>${capital(tally(place.done, isShort))} ${done}</strong>
      <progress aria-label=${expected ? capital(done) : "Examined"} value=${ended ? 1 : share} />
      <small>${[`${number(place.examined)} examined`, ...notes].join(" · ")}</small>
    </div>
    <${Problem} error=${error} />
    <div class="row end">
      ${leave && html`<button onClick=${closeDialog}>${leave}</button>`}
      <${Button} ...${ended ? last : toggle} />
    </div>`;
}

function DryRun({ job, title = `${capital(job.act)} messages`, rate: chosen, changed }) {
  const [rate, setRate] = useState(chosen);
  const bound = useRef();
  const steps = useSteps(async (place) => {
    bound.current ??= (await get("queues/contents", { queue: job.queue })).bound;
    return actStep({ ...job, bound: bound.current, dry_run: 1 }, place);
  });
  const confirmed = { ...job, bound: bound.current, most: steps.place.done, rate: rate || undefined };
  const start = {
    class: job.act === "delete" ? "danger" : "primary",
    off: !steps.ended || !steps.place.done,
    onClick: () => openDialog(html`<${Act} job=${confirmed} changed=${changed} />`),
    children: steps.ended ? `${capital(job.act)} ${counted(steps.place.done, "message")}` : "Counting…",
  };
  // no Pause here: a click that was meant for it could hit the button that starts the act
  const toggle = steps.error ? steps.toggle : start;
  return html`
    <${Dialog} title=${title}>
      <p>${ACTS[job.act].about} ${!job.id && LATER}</p>
      <${Scope} of=${job} />
      ${!job.id && html`<${RateField} rate=${rate} setRate=${setRate} />`}
      <${Progress} steps=${{ ...steps, toggle }} label="Dry run" done="would be ${ACTS[job.act].done}" leave="Cancel"
        last=${start} />
      <${Consent} job=${{ ...job, rate }} steps=${steps} changed=${changed} />
    <//>`;
}

export function ConfirmAct({ job, facts, changed }) {
  const start = () => openDialog(html`<${Act} job=${job} facts=${facts} changed=${changed} />`);
  return html`
    <${Dialog} title="${capital(job.act)} messages">
      <p>${ACTS[job.act].about} ${LATER}</p>
      <${Scope} of=${job} facts=${facts} />
      <div class="row end">
        <button onClick=${closeDialog}>Cancel</button>
        <button class=${job.act === "delete" ? "danger" : "primary"} onClick=${start}>
          ${capital(job.act)} ${counted(job.most, "message")}
        </button>
      </div>
    <//>`;
}

export function Act({ job, facts, from, changed }) {
  const steps = useSteps((place) => actStep(job, place), from);
  useLayoutEffect(() => {
    if (!steps.ended) sessionStorage.setItem("act", JSON.stringify({ job, facts, place: steps.place }));
    return () => sessionStorage.removeItem("act");
  }, [steps.place]);
  useLayoutEffect(() => () => void steps.settled().then(changed), []);
  useStopWarning(!steps.ended, async () => {
    const { done, cursor } = await steps.settled();
    return `The ${job.act} in ${job.queue} has ${cursor ? "stopped" : "ended"} after ${tally(done, done < job.most)}.`;
  });
  return html`
    <${Dialog} title="${capital(job.act)} messages">
      <${Scope} of=${job} facts=${facts} />
      <${Progress} steps=${steps} label=${capital(job.act)} done=${ACTS[job.act].done} leave=${!steps.ended && "Stop"}
        expected=${job.most}
        last=${{ class: "primary", onClick: closeDialog, children: "Done" }} />
      ${steps.error && html`<${Consent} job=${job} steps=${steps} changed=${changed} />`}
      ${!steps.ended && html`<small>Stopping loses nothing: the other messages stay where they are.</small>`}
    <//>`;
}

export function Export({ queue, filter }) {
  const file = useRef(new Blob());
  const link = useRef(document.createElement("a")).current;
  const steps = useSteps(async ({ cursor }) => {
    if (file.current.size > EXPORT_BYTES_MAX) throw new Error("too much for a browser: use shadowq messages export");
    const page = await get("messages", { queue, ...filter, cursor, bodies: 1, limit: EXPORT_PAGE_MESSAGES });
    file.current = new Blob([file.current, page.messages.map((message) => `${JSON.stringify(message)}\n`).join("")]);
    return { ...page, done: page.messages.length };
  });
  useEffect(() => () => URL.revokeObjectURL(link.href), []);
  useStopWarning(!steps.ended, () => `The export of ${queue} has stopped, and nothing was saved.`);
  function save() {
    link.href ||= URL.createObjectURL(file.current);
    link.download = `${queue}.jsonl`;
    link.click();
  }
  return html`
    <${Dialog} title="Export messages">
      <${Scope} of=${{ queue, ...filter }} />
      <${Progress} steps=${steps} label="Export" done="read" leave=${!steps.ended && "Stop"}
        last=${{ class: "primary", onClick: save, children: "Save file" }} />
    <//>`;
}
