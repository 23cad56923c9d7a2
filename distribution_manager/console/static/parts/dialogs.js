// Dialogs.
// Model: one dialog is open at most. It is the browser's own, which holds the focus and gives it back.
// Invariant: a dialog that destroys something names the cluster.

import { session } from "../api.js";
import { X, html, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { Icon, Problem } from "./elements.js";
import { tell, warn } from "./notices.js";

export let openDialog;
export const closeDialog = () => openDialog(null);

export function Overlays() {
  const [dialog, setDialog] = useState(null);
  openDialog = setDialog;
  return dialog;
}

export function Dialog({ title, wide, children }) {
  const element = useRef();
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog.showModal();
    dialog.querySelector("input, select, textarea")?.focus();
    dialog.onclose = closeDialog;
    return () => {
      dialog.onclose = null;
      dialog.close();
    };
  }, []);
  return html`
    <dialog ref=${element} class=${wide && "wide"} aria-label=${title}>
      <header>
        <h2>${title}</h2>
        <button class="icon" aria-label="Close" onClick=${closeDialog}><${Icon} of=${X} /></button>
      </header>
      <div class="stack">${children}</div>
    </dialog>`;
}

// Calls `act` with the form's values, unless it is at work already.
export function useSubmit(act) {
  const [state, setState] = useState({});
  async function onSubmit(event) {
    event.preventDefault();
    if (state.busy) return;
    setState({ busy: true });
    try {
      await act(Object.fromEntries(new FormData(event.target)));
      setState({});
    } catch (error) {
      setState({ error });
    }
  }
  return { onSubmit, ...state };
}

// If `act` returns a sentence, the dialog closes and the sentence is told.
export function FormDialog({ title, verb, danger, wide, act, children }) {
  const form = useRef();
  const { onSubmit, busy, error } = useSubmit(async (values) => {
    try {
      const done = await act(values);
      if (done && form.current) closeDialog();
      if (done) tell(done);
    } catch (error) {
      if (form.current) throw error;
      warn(`${title}: ${error.message}`); // the dialog was closed meanwhile
    }
  });
  return html`
    <${Dialog} title=${title} wide=${wide}>
      <form class="stack" ref=${form} onSubmit=${onSubmit}>
        ${children}
        <div class="stack foot">
          ${danger && html`<p class="note warn">On the cluster <strong>${session.cluster}</strong></p>`}
          <${Problem} error=${error} />
          <div class="row end">
            <button type="button" onClick=${closeDialog}>${busy ? "Hide" : "Cancel"}</button>
            <button class=${danger ? "danger" : "primary"} aria-disabled=${busy}>${busy ? "Working…" : verb}</button>
          </div>
        </div>
      </form>
    <//>`;
}

export function confirmAct({ text, ...form }) {
  openDialog(html`<${FormDialog} ...${form}><p>${text}</p><//>`);
}
