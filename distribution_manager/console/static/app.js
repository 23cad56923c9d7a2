// The frame around all pages: signing in, navigation, the cluster's health.
// Model: the address after # names a page, and perhaps one thing on it.
// Invariant: texts become text nodes, never markup. The content security policy refuses anything else.

import { answeringOrigin, may, session, signIn, signOut } from "./api.js";
import { useCluster } from "./cluster.js";
import { clock } from "./format.js";
import { outdated } from "./live.js";
import { Drill, Drills } from "./pages/drills.js";
import { Trace } from "./pages/history.js";
import { Keys } from "./pages/keys.js";
import { Moves } from "./pages/moves.js";
import { Nodes } from "./pages/nodes.js";
import { Queue } from "./pages/queue.js";
import { Queues } from "./pages/queues.js";
import { Regions } from "./pages/regions.js";
import { Topic, Topics } from "./pages/topics.js";
import { Overlays, closeDialog, useSubmit } from "./parts/dialogs.js";
import { Badge, Field, Icon, Problem, TOPIC_PREFIX } from "./parts/elements.js";
import { keepFocusNear } from "./parts/focus.js";
import { Notices } from "./parts/notices.js";
import {
  ArrowLeftRight, Globe, KeyRound, Layers, LogOut, Search, Send, Server, ShieldCheck, SunMoon, html, render,
  useErrorBoundary, useLayoutEffect, useState,
} from "./vendor/libraries.js";

const SECTIONS = [
  { path: "queues", title: "Queues", icon: Layers, all: Queues, one: Queue },
  { path: "topics", title: "Topics", icon: Send, all: Topics, one: Topic },
  { path: "trace", title: "Trace", icon: Search, all: Trace, one: Trace },
  { path: "regions", title: "Regions", icon: Globe, all: Regions },
  { path: "moves", title: "Promotions & drains", icon: ArrowLeftRight, all: Moves },
  { path: "nodes", title: "Nodes", icon: Server, all: Nodes },
  { path: "keys", title: "Keys", icon: KeyRound, all: Keys },
  { path: "drills", title: "Drills", icon: ShieldCheck, all: Drills, one: Drill },
];
const root = document.documentElement;
const focusMain = () => document.querySelector("main").focus({ preventScroll: true });

function switchTheme() {
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (root.dataset.theme = dark ? "light" : "dark"));
}

function useAddress() {
  const [address, setAddress] = useState(location.hash);
  useLayoutEffect(() => {
    addEventListener("hashchange", () => {
      closeDialog();
      setAddress(location.hash);
      scrollTo(0, 0);
      focusMain();
    });
  }, []);
  return address;
}

const Brand = () => html`<p class="brand"><img src="logo.svg" alt="" width="26" height="26" />ShadowQ</p>`;

function SignIn() {
  const { onSubmit, error } = useSubmit(({ token }) => signIn(token));
  const notice = sessionStorage.getItem("notice");
  return html`
    <main class="sign-in">
      <${Brand} />
      <form class="card stack" onSubmit=${onSubmit}>
        <h1>Sign in</h1>
        ${notice && html`<p class="note" role="status">${notice}</p>`}
        <${Field} label="Operator token" name="token" type="password"
          autocomplete="current-password" required autofocus />
        <${Problem} error=${error} />
        <button class="primary">Sign in</button>
      </form>
      <p class="muted">No token? An administrator creates one with <code>shadowq operators add</code>.</p>
    </main>`;
}

function Guarded({ children }) {
  const [error] = useErrorBoundary(reportError);
  return error ? html`<${Problem} error=${new Error(`this page cannot be shown: ${error.message}`)} />` : children;
}

function Console() {
  const address = useAddress();
  const { cluster, error } = useCluster();
  const [, path, name] = address.replace(`#/queues/${TOPIC_PREFIX}`, "#/topics/").split("/");
  const section = SECTIONS.find((one) => one.path === path) ?? SECTIONS[0];
  const Page = (name && section.one) || section.all;
  const health = error ? { tone: "bad", text: "No manager answers: this page is out of date" } : cluster?.health;
  const behind = !error && outdated();
  const elsewhere = answeringOrigin() !== location.origin;
  return html`
    <aside>
      <button class="skip" onClick=${focusMain}>Skip to the content</button>
      <${Brand} />
      <nav aria-label="Pages">
        ${SECTIONS.map((one) => html`
          <a href="#/${one.path}" aria-current=${one === section && "page"}>
            <${Icon} of=${one.icon} />${one.title}
          </a>`)}
      </nav>
      <div class="operator">
        <p><strong>${session.operator}</strong><small>${session.role}</small></p>
        <button class="icon" title="Dark or light" aria-label="Dark or light" onClick=${switchTheme}>
          <${Icon} of=${SunMoon} />
        </button>
        <button class="icon" title="Sign out" aria-label="Sign out" onClick=${signOut}><${Icon} of=${LogOut} /></button>
      </div>
    </aside>
    <div class="content">
      <header class="top">
        <strong>${session.cluster}</strong>
        <span role="status">${health && html`<${Badge} tone=${health.tone}>${health.text}<//>`}</span>
        ${behind && html`
          <${Badge} tone="warn">Parts of this page are as of ${clock(behind.at)} UTC: ${behind.error.message}<//>`}
        ${cluster && !error && html`
          <small>
            ${"As seen by "}
            ${elsewhere
              ? html`<a href="${answeringOrigin()}/${address}">${cluster.answered_by}</a>`
              : cluster.answered_by}
          </small>`}
      </header>
      <main tabindex="-1">
        ${!may("administer") && html`
          <small>You have the role ${session.role}. A dimmed button names the role that it needs.</small>`}
        <${Overlays} />
        <${Notices} />
        ${cluster && html`<${Guarded} key=${address}><${Page} cluster=${cluster} name=${name} /><//>`}
      </main>
    </div>`;
}

keepFocusNear();
root.dataset.theme = localStorage.getItem("theme") ?? "";
render(html`<${session ? Console : SignIn} />`, document.getElementById("app"));
