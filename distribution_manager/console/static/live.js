// Values that keep themselves up to date.
// Invariants: each has one request under way at most. A hidden tab asks nothing. If no manager answers, the last value
// stays, and `outdated` says so. A refusal takes it away.

import { Refused, get } from "./api.js";
import { useEffect, useMemo, useRef, useState } from "./vendor/libraries.js";

const RETRY_MS = 1_000;
const SAMPLES_MAX = 150;
const GAP_S = 15;

const failures = new Map();

// Of all that the page has failed to load, the one whose last answer is the oldest: its `error`, and `at`.
export const outdated = () => [...failures.values()].sort((one, other) => one.at - other.at)[0];

// Calls `load(signal)` again and again, or without `pauseMs` until it succeeds. It begins anew when `key` changes.
// `stale`: the value is of an earlier key. `at`: when it came.
export function useLoaded(load, key, pauseMs) {
  const [state, setState] = useState({});
  const [round, setRound] = useState(0);
  useEffect(() => {
    const ended = new AbortController();
    let [timer, at] = [undefined, state.at ?? Date.now()];
    async function ask() {
      if (document.hidden) return (timer = setTimeout(ask, RETRY_MS));
      const got = await load(ended.signal).then(
        (value) => ({ value, key, error: null, at: (at = Date.now()) }),
        (error) => (error instanceof Refused ? { error, value: undefined, key: null } : { error }));
      if (ended.signal.aborted) return;
      if ("value" in got) failures.delete(ended);
      else failures.set(ended, { ...got, at });
      setState((before) => ({ ...before, ...got }));
      if (got.error || pauseMs !== undefined) timer = setTimeout(ask, got.error ? RETRY_MS : pauseMs);
    }
    ask();
    return () => {
      ended.abort();
      failures.delete(ended);
      clearTimeout(timer);
    };
  }, [key, round]);
  return { ...state, stale: state.key !== key, renew: () => setRound((number) => number + 1) };
}

export function useLive(path, query = {}, pauseMs = 2_000, timeoutMs) {
  return useLoaded((signal) => get(path, query, { signal, timeoutMs }), JSON.stringify([path, query]), pauseMs);
}

// An answer takes two seconds, in which the managers count. So a change of `names` waits for the next request.
export function useActivity(names = []) {
  const queues = useRef();
  queues.current = names.join(",");
  const { value, error } = useLoaded((signal) => get("activity", { queues: queues.current }, { signal }), "", 0);
  return error ? undefined : value;
}

// The last values, each as [Unix time in seconds, value]. The value null marks a time without answers.
export function useSamples(value) {
  const samples = useRef([]);
  return useMemo(() => {
    const now = Date.now() / 1000;
    const gap = now - samples.current.at(-1)?.[0] > GAP_S ? [[now - 1, null]] : [];
    if (value) samples.current = [...samples.current, ...gap, [now, value]].slice(-SAMPLES_MAX);
    return samples.current;
  }, [value]);
}
