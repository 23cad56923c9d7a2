// What calls wait for, and whose they are. It is shown only while something is saturated.

import { capital, duration, milliseconds, number, percent } from "../format.js";
import { html } from "../vendor/libraries.js";
import { Badge, Card } from "./elements.js";
import { Table } from "./table.js";

const resource = (name, { advice }) => html`<p><strong>${capital(name)}</strong></p><small>${advice}</small>`;
const state = (overloaded) => html`
  <${Badge} tone=${overloaded ? "warn" : "info"}>${overloaded ? "Overloaded" : "Burst"}<//>`;
const users = (all) => all.filter(({ key, queue }) => key || queue).map(({ key, queue, share }) => html`
  <p>${percent(share)} <strong>${queue}</strong> <code>${key}</code></p>`);

export const Saturations = ({ of = [] }) => of.length > 0 && html`
  <${Card} title="Saturated resources">
    <${Table} label="Saturated resources" rows=${of} partial columns=${[
      { title: "Resource", value: "name", show: resource, kind: "text" },
      { title: "State", value: "overloaded", show: state },
      { title: "For", value: (row) => row.lasted_ms / 1000, show: duration, kind: "number" },
      { title: "Wait", value: "wait_ms", show: milliseconds, kind: "number" },
      { title: "Refused", value: "refused", show: number, kind: "number" },
      { title: "Top queues and keys", value: "users", show: users, kind: "text" },
    ]} />
  <//>`;
