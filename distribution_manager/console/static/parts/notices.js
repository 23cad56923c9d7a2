// The lines at the foot of the window. Invariant: a success fades; a warning stays until it is dismissed.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";

const TOLD_MS = 6_000;

export let tell, warn;

export function Notices() {
  const [told, setTold] = useState("");
  const [warnings, setWarnings] = useState([]);
  const without = (text) => (all) => all.filter((one) => one !== text);
  [tell, warn] = [setTold, (text) => setWarnings((all) => [...without(text)(all), text])];
  useEffect(() => {
    const timer = setTimeout(() => setTold(""), TOLD_MS);
    return () => clearTimeout(timer);
  }, [told]);
  return html`
    <div class="toasts">
      <p role="status">${told}</p>
      ${warnings.map((text) => html`
        <p role="alert" key=${text}>${text}<button onClick=${() => setWarnings(without(text))}>Dismiss</button></p>`)}
    </div>`;
}

// For work that ends with its component. If that goes while it is `unfinished`, `sentence()` becomes a warning.
// Before the tab is closed, the browser asks.
export function useStopWarning(unfinished, sentence) {
  const latest = useRef();
  latest.current = unfinished && sentence;
  useLayoutEffect(() => {
    const ask = (event) => void (latest.current && event.preventDefault());
    addEventListener("beforeunload", ask);
    return () => {
      removeEventListener("beforeunload", ask);
      if (latest.current) Promise.resolve(latest.current()).then(warn);
    };
  }, []);
}
