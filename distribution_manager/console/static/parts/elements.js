// Small parts of pages. Invariant: a state is told by a word, and never by its colour alone.

import { may, session } from "../api.js";
import { capital, clock, number } from "../format.js";
import { h, html, useEffect, useId } from "../vendor/libraries.js";
import { tell } from "./notices.js";

const UNFOLDED_CHARACTERS_MAX = 200;
const TONES = {
  good: ["up", "passed", "kept", "ok", "available", "subscribed", "active"],
  warn: [
    "degraded", "draining", "without a manager", "inconclusive", "not shown", "silent", "delayed", "blocked", "full",
    "unknown", "behind", "paused", "no-consumer", "stuck", "missing-queue", "denied", "drained",
    "partly drained", "replaced",
  ],
  bad: [
    "unreachable", "quarantined", "failed", "broken", "refused", "unavailable", "failing", "never-deleted", "expired",
  ],
  info: ["running", "in-flight"],
};
export const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "plain";

export const Icon = ({ of }) => html`
  <svg class="glyph" viewBox="0 0 24 24" aria-hidden="true">${of.map(([tag, shape]) => h(tag, shape))}</svg>`;

export const Badge = ({ tone, children }) => html`<span class="badge ${tone}">${children}</span>`;
export const stateBadge = (state) => html`<${Badge} tone=${toneOf(state)}>${capital(state.replace("-", " "))}<//>`;
export const TOPIC_PREFIX = "topic:";
export const isTopic = (name) => name.startsWith(TOPIC_PREFIX);
const link = (path, name, text) => html`<a href="#/${path}/${encodeURIComponent(name)}" title=${text}>${text}</a>`;
const bare = (name) => name.slice(TOPIC_PREFIX.length);
export const topicLink = (name) => link("topics", bare(name), bare(name));
export const queueLink = (name) => (isTopic(name) ? link("topics", bare(name), name) : link("queues", name, name));
// No capital letter: the message may begin with a name.
export const Problem = ({ error }) => error && html`<p class="note bad" role="alert">${error.message}</p>`;
export const Verdict = ({ of }) => of && of.state !== "available" && html`
  <p class="note ${toneOf(of.state)}" role="alert">${capital(of.state)}: ${of.reason}. ${of.advice}</p>`;

export function Heading({ title, about, children }) {
  useEffect(() => void (document.title = `${title} · ShadowQ`), [title]);
  return html`
    <div class="heading">
      <div><h1>${title}</h1><p class="muted">${about}</p></div>
      <div class="row">${children}</div>
    </div>`;
}

export const Card = ({ title, tools, children }) => html`
  <section class="card" tabindex="-1">
    <header><h2>${title}</h2>${tools && html`<div class="row">${tools}</div>`}</header>
    ${children}
  </section>`;

// `of`: label -> value. Values that are null or false are left out.
export const Facts = ({ of, kind = "facts" }) => html`
  <dl class=${kind}>
    ${Object.entries(of).map(([label, value]) => value != null && value !== false && html`
      <div key=${label}><dt>${label}</dt><dd>${value}</dd></div>`)}
  </dl>`;

// `options`: pairs of value and text, for a list to choose from.
export function Field({ label, hint, options, tag = options ? "select" : "input", ...rest }) {
  const id = useId();
  const usual = { id, autocomplete: "off", spellcheck: false, "aria-describedby": hint ? `${id}-hint` : undefined };
  const choices = options?.map(([value, text]) => html`
    <option value=${value} defaultSelected=${value === rest.defaultValue}>${text}</option>`);
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      ${h(tag, { ...usual, ...rest }, choices)}
      ${hint && html`<small id="${id}-hint">${hint}</small>`}
    </div>`;
}

// `needs`: a role. Without it, the button says so. A disabled button would lose the keyboard's focus.
export function Button({ off, needs = "look", onClick, ...rest }) {
  const lack = may(needs) ? undefined : `This needs the role ${needs}. You have the role ${session.role}.`;
  const click = () => (lack ? tell(lack) : off || onClick());
  return html`<button type="button" aria-disabled=${Boolean(off || lack)} title=${lack} onClick=${click} ...${rest} />`;
}

// A long text shows its beginning, until it is opened.
export const Folded = ({ text }) => (text.length <= UNFOLDED_CHARACTERS_MAX ? html`<code>${text}</code>` : html`
  <details>
    <summary><code>${text.slice(0, UNFOLDED_CHARACTERS_MAX / 2)}…</code> (${number(text.length)} characters)</summary>
    <code>${text}</code>
  </details>`);

// For what is loaded once, and does not follow the queue. `held`: its messages then. `depth`: now.
export function Age({ at, held, depth, label, renew }) {
  const changed = [held, depth].every(Number.isInteger) && held !== depth;
  return at && html`
    <p class="row age">
      <small>As of ${clock(at)} UTC</small>
      ${changed && html`<${Badge} tone="warn">Out of date: ${number(held)} then, ${number(depth)} now<//>`}
      <${Button} aria-label="Refresh ${label}" onClick=${renew}>Refresh<//>
    </p>`;
}

export const Pager = ({ text, previous, next }) => html`
  <footer>
    <small role="status">${text}</small>
    <div class="row">
      <${Button} off=${!previous} onClick=${previous}>Previous<//>
      <${Button} off=${!next} onClick=${next}>Next<//>
    </div>
  </footer>`;

// `events`: each with `when`, `tone` and `text`.
export const Timeline = ({ label, events }) => html`
  <ol class="timeline" aria-label=${label} tabindex="0">
    ${events.map(({ when, tone, text }) => html`<li class=${tone}><small>${when}</small><span>${text}</span></li>`)}
  </ol>`;
