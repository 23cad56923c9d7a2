// All that the console imports from npm. What is not named here is left out of its copy.

import htm from "htm";
import { h } from "preact";
import "uplot/dist/uPlot.min.css";

export const html = htm.bind(h);
export { h, render } from "preact";
export { useEffect, useErrorBoundary, useId, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
export {
  createPaginatedRowModel, createSortedRowModel, rowPaginationFeature, rowSortingFeature, sortFn_basic, tableFeatures,
  useTable,
} from "@tanstack/preact-table";
export { default as uPlot } from "uplot";
export {
  ArrowDown, ArrowLeftRight, ArrowUp, Download, Globe, KeyRound, Layers, LogOut, Pause, Play, Plus, Search, Send, Server,
  ShieldCheck, SunMoon, X,
} from "lucide";
