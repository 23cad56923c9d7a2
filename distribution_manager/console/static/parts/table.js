// A table. TanStack Table sorts and pages its rows.
// Model: a column has a `title`, a `value` (a field's name, or a function of the row), and perhaps `show(value, row)`
// and a `kind` for its style. `id`: the value that tells rows apart, so that the focus stays with a row that moves.
// Invariant: a table that has only one page of a longer list (`partial`) does not sort. That would mislead.
// No cell leaves the screen: a table that is too wide shows each row as a block.

import {
  ArrowDown, ArrowUp, createPaginatedRowModel, createSortedRowModel, html, rowPaginationFeature, rowSortingFeature,
  sortFn_basic, tableFeatures, useLayoutEffect, useMemo, useRef, useState, useTable,
} from "../vendor/libraries.js";
import { Icon, Pager } from "./elements.js";

export const PAGE_ROWS = 25; // NAMED_MAX in admin/monitoring/activity.py
const NO_ROWS = [];
const features = tableFeatures({
  rowSortingFeature,
  rowPaginationFeature,
  sortedRowModel: createSortedRowModel(),
  paginatedRowModel: createPaginatedRowModel(),
});

const valueOf = ({ value }, row) => (typeof value === "function" ? value(row) : row[value]);

// Whether the table in `frame` needs more width than there is.
function useTooWide(frame) {
  const [{ needed, width }, setWidths] = useState({ needed: 0, width: 0 });
  function measure() {
    const { scrollWidth, clientWidth } = frame.current ?? {};
    const overflows = scrollWidth > Math.max(clientWidth, needed);
    if (overflows || (needed && clientWidth && clientWidth !== width)) {
      setWidths({ needed: overflows ? scrollWidth : needed, width: clientWidth });
    }
  }
  useLayoutEffect(() => {
    measure();
    addEventListener("resize", measure);
    return () => removeEventListener("resize", measure);
  });
  return needed > width;
}

export function Table({ label, columns, rows, id = "name", empty, partial }) {
  const definitions = useMemo(() => columns.map((column) => ({
    id: column.title,
    accessorFn: (row) => valueOf(column, row),
    sortFn: sortFn_basic,
    enableSorting: !partial && "value" in column,
  })), []);
  const table = useTable({
    features,
    columns: definitions,
    data: rows ?? NO_ROWS,
    autoResetPageIndex: false,
    initialState: { pagination: { pageIndex: 0, pageSize: PAGE_ROWS } },
  }, (state) => state);
  const frame = useRef();
  const stacked = useTooWide(frame);
  const beyond = rows?.length > 0 && table.state.pagination.pageIndex >= table.getPageCount();
  useLayoutEffect(() => void (beyond && table.lastPage()), [beyond]);
  if (!rows?.length) return html`<p class="empty">${rows ? empty : "Loading…"}</p>`;
  const previous = table.getCanPreviousPage() && (() => table.previousPage());
  const next = table.getCanNextPage() && (() => table.nextPage());
  return html`
    <div class=${stacked ? "frame stacked" : "frame"} ref=${frame}>
      <table aria-label=${label}>
        <thead><tr>${columns.map((column) => header(column, table.getColumn(column.title)))}</tr></thead>
        <tbody>
          ${table.getRowModel().rows.map(({ original: row }) => html`
            <tr key=${valueOf({ value: id }, row)}>${columns.map((column) => cell(column, row))}</tr>`)}
        </tbody>
      </table>
    </div>
    ${(previous || next) && html`
      <${Pager} text="Page ${table.state.pagination.pageIndex + 1} of ${table.getPageCount()}"
        ...${{ previous, next }} />`}`;
}

function header({ title, kind }, column) {
  const sorted = column.getIsSorted();
  const arrow = sorted && html`<${Icon} of=${sorted === "asc" ? ArrowUp : ArrowDown} />`;
  return html`
    <th scope="col" class=${kind} aria-sort=${sorted ? `${sorted}ending` : undefined}>
      ${column.getCanSort()
        ? html`<button onClick=${column.getToggleSortingHandler()}>${title}${arrow}</button>`
        : html`<span>${title}</span>`}
    </th>`;
}

function cell(column, row) {
  const value = valueOf(column, row);
  const shown = column.show ? column.show(value, row) : (value ?? "–");
  return html`<td class=${column.kind} data-title=${column.title}>${shown}</td>`;
}
