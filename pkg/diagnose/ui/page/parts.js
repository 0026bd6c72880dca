// Components that several views share.

const NUMBERS = new Intl.NumberFormat("en");
const number = (value) => NUMBERS.format(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
const perSecond = (rate) => rate > 0 && `${number(Math.max(rate, 0.1))}/s`;
const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
const compareNames = new Intl.Collator("en", { numeric: true }).compare;

const HEALTH_WORDS = { good: "healthy", bad: "broken", warn: "needs attention", idle: "idle" };
const dot = (health, label = HEALTH_WORDS[health]) => h("i.dot", { class: health, role: "img", "aria-label": label });
const denyMark = (title = "policy drops") => h("i.deny-mark", { role: "img", "aria-label": title, title });
const section = (title, remark, ...content) => h("section", h("div.title", h("h2", title), h("p", remark)), content);
const empty = (otherwise) => h("p.empty", route.find ? `Nothing here matches “${route.find}”.` : otherwise);

/** The most recently copied text. */
let copied;

function copyButton(text, label = "Copy") {
  return navigator.clipboard && h("button.copy", { "data-copy": text }, text === copied ? "Copied" : label);
}

const commandLine = (command, remark) =>
  h("div.command", h("code", command), remark && h("small", remark), copyButton(command));

/** `a, b and 3 more` */
function few(names, limit) {
  const rest = names.length - limit;
  return names.slice(0, limit).join(", ") + (rest > 0 ? ` and ${number(rest)} more` : "");
}

/** The items whose `text` contains all words of the search. */
function found(items, text) {
  const words = route.find?.toLowerCase().split(/\s+/).filter(Boolean) ?? [];
  return words.length ? items.filter((item) => words.every((word) => text(item).toLowerCase().includes(word))) : items;
}

/** One page of `items`, and the links to its neighbours. Pages keep the document small in any cluster. */
function paged(items, size, { choice = "page", containing = -1, label = "" } = {}) {
  const last = Math.max(Math.ceil(items.length / size) - 1, 0);
  const wanted = containing >= 0 ? Math.floor(containing / size) : parseInt(route[choice]) || 0;
  const page = Math.min(Math.max(wanted, 0), last);
  const shown = items.slice(page * size, (page + 1) * size);
  const turn = (to, text) => {
    const exists = to >= 0 && to <= last;
    const href = linkWith({ [choice]: exists ? to : page, ...(containing >= 0 && NO_PATH) });
    return h("a", { href, "aria-disabled": !exists }, text);
  };
  const range = `${label} ${number(page * size + 1)}–${number(page * size + shown.length)} of ${number(items.length)}`;
  return [shown, last > 0 && h("nav.pager", turn(page - 1, "← Previous"), h("span", range), turn(page + 1, "Next →"))];
}

/** A table whose columns are `{ title, cell, class, order }`. Those with an `order` can be sorted by it. */
function list(columns, items, keyOf, choice = "page") {
  const sorted = columns.find((column) => column.order && column.title === route.sort);
  const [rows, pager] = paged(sorted ? [...items].sort(sorted.order) : items, 25, { choice });
  const head = (column) => {
    const href = linkWith({ sort: column !== sorted && column.title, [choice]: 0 });
    const title = column.order ? h("a", { href }, column.title, column === sorted && " ↓") : column.title;
    return h("th", { class: column.class, scope: "col", "aria-sort": column === sorted && "other" }, title);
  };
  const cells = (item) => columns.map((column) => h("td", { class: column.class }, column.cell(item)));
  const body = rows.map((item) => h("tr", { "data-key": keyOf(item) }, cells(item)));
  return [h("table.list", h("thead", h("tr", columns.map(head))), h("tbody", body)), pager];
}

const MATRIX_COLUMNS = 8;

/** A connectivity matrix: sources are rows, and destinations are columns. */
function matrix(sources, destinations, heading, cell) {
  const [rows, rowPager] = paged(sources, 20, { choice: "rows", label: "From" });
  const [columns, columnPager] = paged(destinations, MATRIX_COLUMNS, { choice: "columns", label: "To" });
  const head = (item, scope) => {
    const [name, remark] = heading(item);
    return h("th", { scope, title: `${name} (${remark})` }, name, h("small", remark));
  };
  const corner = h("th", h("small", "from ↓  to →"));
  const row = (from) =>
    h(
      "tr",
      head(from, "row"),
      columns.map((to) => h("td", cell(from, to))),
    );
  const table = h(
    "table.matrix",
    { style: `--destinations: ${columns.length};` },
    h(
      "thead",
      h(
        "tr",
        corner,
        columns.map((to) => head(to, "col")),
      ),
    ),
    h("tbody", rows.map(row)),
  );
  return [h("div.scroll", table), rowPager, columnPager];
}
