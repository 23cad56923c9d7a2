// Access keys of clients, and the operators. As cli/access/keys.py, the page makes a key's secret, and shows it once.
// Invariant: all tries of a dialog have the same id and secret, so a lost answer leaves no second key.

import { post, randomHex } from "../api.js";
import { time } from "../format.js";
import { useLive } from "../live.js";
import { Dialog, FormDialog, confirmAct, openDialog } from "../parts/dialogs.js";
import { Badge, Button, Card, Field, Folded, Heading, Icon, Problem, stateBadge } from "../parts/elements.js";
import { Table } from "../parts/table.js";
import { Plus, html, useState } from "../vendor/libraries.js";

const OVERLAPS = [[86_400, "1 day"], [3_600, "1 hour"], [604_800, "7 days"], [2_592_000, "30 days"], [0, "No time"]];
const NO_GRANT = { actions: [], queues: [] };
const UNCHECKED = "This manager checks no keys, because it lacks require-auth. Its clients need none.";

const listed = (names, none) => names.join(", ") || none;
const grantText = ({ actions, queues, topics }) =>
  `${listed(actions, "nothing")}: ${listed([...queues, ...(topics ?? []).map((one) => `topic ${one}`)], "no queues")}`;
const grant = (one) => html`<div><${Folded} text=${grantText(one)} /></div>`;
const identity = (user, key) => html`
  ${user}<br /><code class="id">${key.access_key_id}</code><br /><small>Created ${time(key.created)}</small>`;
const moment = (none) => (text) => (text === null ? none : time(text));
const newCredentials = () => ({ access_key_id: `SQKA${randomHex(8).toUpperCase()}`, secret: randomHex(20) });
const expiryOf = (text) => (text ? Date.parse(`${text}Z`) : 0);

const state = (_, { expired, successor, encrypted }) => html`
  <div class="row">
    ${stateBadge(expired ? "expired" : successor ? "replaced" : "active")}
    ${!encrypted && html`<${Badge} tone="warn">Unencrypted<//>`}
  </div>`;

// Why the keys of this list mean nothing to the manager, if they do not.
function whyIgnored({ checked, file } = {}) {
  if (checked === false) return UNCHECKED;
  return file && `This manager takes its keys from ${file}, and ignores those listed here.`;
}

export function Keys() {
  const [keys, operators] = [useLive("keys"), useLive("operators")];
  const unreadable = [keys, operators].flatMap(({ value }) => value?.unreadable ?? []);
  const ignored = whyIgnored(keys.value);
  const open = (dialog, old) => openDialog(html`<${dialog} old=${old} changed=${keys.renew} />`);
  const revoke = ({ access_key_id: id, user }) => confirmAct({
    title: `Revoke ${id}`,
    text: `${ignored ? `This locks nobody out. ${ignored}` : `Managers refuse this key of ${user} at once.`} `
      + "It cannot be undone.",
    verb: "Revoke",
    danger: true,
    act: () => post("keys/revoke", { id }).then(keys.renew).then(() => `Key ${id} is revoked.`),
  });
  const button = (verb, key, onClick, more) => html`
    <${Button} needs="administer" aria-label="${verb}: ${key.access_key_id}" onClick=${onClick} ...${more}>${verb}<//>`;
  const acts = (_, key) => [
    button("Change", key, () => open(ChangeKey, key)),
    !key.successor && button("Rotate", key, () => open(RotateKey, key)),
    button("Revoke", key, () => revoke(key), { class: "risky" }),
  ];
  return html`
    <${Heading} title="Keys" about="Who may use the queues, and who may run the cluster.">
      <${Button} needs="administer" class="primary" onClick=${() => open(NewKey)}><${Icon} of=${Plus} />Create key<//>
    <//>
    <${Problem} error=${keys.error} />
    ${ignored && html`<p class="note warn">${ignored}</p>`}
    ${unreadable.map((message) => html`<${Problem} error=${{ message }} />`)}
    <${Card} title="Access keys">
      <${Table} label="Access keys" id="access_key_id" rows=${keys.value?.keys} empty="No access keys." columns=${[
        { title: "User", value: "user", show: identity, kind: "name" },
        { title: "Allows", show: (_, key) => (key.grants.length ? key.grants.map(grant) : "Nothing"), kind: "text wide" },
        { title: "State", show: state },
        { title: "Expires", value: "expires", show: moment("Never"), kind: "time" },
        { title: "Last used", value: "last_used", show: moment("No use recorded"), kind: "time" },
        { title: "Acts", show: acts, kind: "acts" },
      ]} />
    <//>
    <${Card} title="Operators" tools=${html`<small>Add and remove them with <code>shadowq operators</code></small>`}>
      <${Table} label="Operators" rows=${operators.value?.operators} columns=${[
        { title: "Name", value: "name", kind: "name" },
        { title: "Role", value: "role" },
        { title: "Created", value: "created", show: time, kind: "muted" },
      ]} />
    <//>`;
}

// Returns the form's fields for these grants, and the function that reads them.
function useGrants(given) {
  const [rows, setRows] = useState(given);
  const list = (text) => text.split(",").map((part) => part.trim()).filter(Boolean);
  function read(values) {
    const all = rows.map((row, index) => {
      const [actions, queues, topics] = ["actions", "queues", "topics"].map((name) => list(values[name + index]));
      return { actions, queues, topics: topics.length || row.topics ? topics : undefined }; // undefined may mean all
    });
    return all.filter(({ actions, queues, topics }) => actions.length || queues.length || topics?.length);
  }
  const field = (index, label, name, hint) => html`
    <${Field} label=${index ? `${label} ${index + 1}` : label} name=${name + index} hint=${!index && hint}
      defaultValue=${rows[index][name]?.join(", ")} />`;
  const fields = html`
    ${rows.map((_, index) => html`
      <fieldset class="stack grant" key=${index} aria-label="Grant ${index + 1}">
        ${field(index, "Actions", "actions", "Such as SendMessage, GetQueue*. All: *")}
        ${field(index, "Queues", "queues", "Such as orders-*, billing. All: *. Empty: none")}
        ${field(index, "Topics", "topics", "Such as events-*. Empty: none, or all if the others are both *")}
      </fieldset>`)}
    <div class="row">
      <${Button} onClick=${() => setRows([...rows, NO_GRANT])}>Add a grant<//>
      ${rows.length > 1 && html`<small>To remove one, empty its fields.</small>`}
    </div>`;
  return [fields, read];
}

const ExpiryField = (props) => html`
  <${Field} label="Expires (UTC)" name="expires" type="datetime-local" hint="Empty: never" ...${props} />`;

function showSecret(user, { access_key_id, secret }, encrypted, more) {
  openDialog(html`
    <${Dialog} title="The key of ${user}" wide>
      <p>This is the only time that the secret is shown. ${more}</p>
      <${Field} label="Credentials" tag="textarea" readonly rows="4" onFocus=${(event) => event.target.select()}
        value=${`aws_access_key_id = ${access_key_id}\naws_secret_access_key = ${secret}`} />
      ${!encrypted && html`
        <p class="note warn">Whoever can read etcd can use this key: the managers have no key-encryption-file.</p>`}
    <//>`);
}

function NewKey({ changed }) {
  const [credentials] = useState(newCredentials);
  const [fields, grantsIn] = useGrants([NO_GRANT]);
  async function create({ user, expires, ...values }) {
    const key = { ...credentials, user, grants: grantsIn(values), expires_ms: expiryOf(expires) || undefined };
    if (!key.grants.length) throw new Error("say what the key may do");
    const { encrypted } = await post("keys", {}, key);
    changed();
    showSecret(user, credentials, encrypted);
  }
  return html`
    <${FormDialog} title="Create an access key" verb="Create" act=${create}>
      <${Field} label="User" name="user" required />
      ${fields}
      <${ExpiryField} />
    <//>`;
}

// Only what was edited is sent.
function ChangeKey({ old, changed }) {
  const [fields, grantsIn] = useGrants(old.grants);
  const before = old.expires?.slice(0, 16) ?? "";
  async function change({ expires, ...values }) {
    const edited = grantsIn(values);
    await post("keys/change", { id: old.access_key_id }, {
      grants: edited.map(grantText).join() === old.grants.map(grantText).join() ? undefined : edited,
      expires_ms: expires === before ? undefined : expiryOf(expires),
    });
    changed();
    return `Key ${old.access_key_id} is changed.`;
  }
  return html`
    <${FormDialog} title="Change ${old.access_key_id} of ${old.user}" verb="Save" act=${change}>
      ${fields}
      <${ExpiryField} defaultValue=${before} />
    <//>`;
}

function RotateKey({ old: { access_key_id: id, user }, changed }) {
  const [credentials] = useState(newCredentials);
  async function rotate({ overlap_s, expires }) {
    const successor = { ...credentials, expires_ms: expiryOf(expires) || undefined };
    const done = await post("keys/rotate", { id, overlap_s }, successor);
    changed();
    showSecret(user, credentials, done.new.encrypted, `The old key ${id} expires at ${time(done.old.expires)}.`);
  }
  return html`
    <${FormDialog} title="Rotate ${id} of ${user}" verb="Rotate" danger act=${rotate}>
      <p>A new key gets the same grants and limits. The old one then expires.</p>
      <${Field} label="Both keys work for" name="overlap_s" options=${OVERLAPS} />
      <${ExpiryField} label="The new key expires (UTC)" hint="Empty: it lasts as long as the old one was to last" />
    <//>`;
}
