// Shows /cluster.json (src/admin/cluster.rs). Strings become text nodes, and never HTML.

const REFRESH_MS = 2000, TIMEOUT_MS = 5000, SHOWN_NAMES = 5;

const $ = selector => document.querySelector(selector);

function make(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

const small = text => make("small", "", text);
const row = (tag, cells) => make("tr", "", ...cells.map(cell => make(tag, "", ...[cell].flat())));

function bar(className, percent) {
  const element = make("div", className);
  element.style.width = percent + "%";
  return element;
}

function duration(seconds) {
  const [, length, unit] = [[120, 1, "s"], [7140, 60, "min"], [172800, 3600, "h"], [Infinity, 86400, "d"]]
    .find(([limit]) => seconds < limit);
  return `${Math.round(seconds / length)} ${unit}`;
}

const names = ({ count, names, reported }) =>
  (reported ? "reported by " : "") + names.slice(0, SHOWN_NAMES).join(", ") + (count > SHOWN_NAMES ? ` and ${count - SHOWN_NAMES} more` : "");

// The states of one apiserver over the last `span` seconds, from right to left.
function strip(view, place, span) {
  const own = view.changes.filter(change => change.apiserver === place);
  // Changes of other apiservers may have displaced all of this apiserver's.
  if (!own.length) return make("div", "strip", bar(view.apiservers[place].state, 100));
  const part = (change, at) => bar(change.state, 100 * (change.ago_s - (own[at - 1]?.ago_s ?? 0)) / span);
  return make("div", "strip", ...own.map(part));
}

function opinion({ nodes, states, connections }) {
  const mark = nodes.reported ? " *" : "";
  const label = nodes.count > 1 ? [nodes.count + " nodes" + mark, small("such as " + nodes.names[0])] : nodes.names[0] + mark;
  const cell = (count, place) => states[place]
    ? make("div", "cell " + states[place], make("span", "sign", states[place].replace("-", " ")), String(count || ""))
    : make("div", "cell note", "unknown");
  return row("td", [label, ...connections.map(cell)]);
}

function show(view) {
  const span = Math.max(1, ...view.changes.map(change => change.ago_s));
  document.title = `${view.verdict} - prismesh`;
  $("#origin").textContent = `cluster ${view.cluster}, as ${view.node} sees it`;
  $("#verdict").replaceChildren(
    make("h1", "sign " + (view.all_right ? "ready" : "down"), view.verdict),
    small(view.summary),
    ...view.findings.map(({ kind, text, nodes }) =>
      make("p", "sign " + (kind == "note" ? "note" : "down"), text, small(names(nodes)))));
  $("#apiservers").replaceChildren(
    row("th", ["Node", "State", "Reported connections", "CPU load", "The last " + duration(span)]),
    ...view.apiservers.map((one, place) => row("td", [
      [make("b", "", one.name), small(one.endpoint)],
      make("span", "sign " + one.state, `${one.state.replace("-", " ")} for ${duration(one.since_s)}`),
      [`${one.share}% (${one.connections})`, make("div", "share", bar("", one.share))],
      one.cpu ? [`${one.cpu.load.toFixed(2)} cores`, small(`${one.cpu.spare.toFixed(2)} spare`)] : one.load_balancer ? "" : "unknown",
      strip(view, place, span),
    ])));
  $("#opinions").replaceChildren(row("th", ["", ...view.apiservers.map(one => one.name)]), ...view.opinions.map(opinion));
  $("#events").replaceChildren(...view.events.map(({ ago_s, kind, text, nodes }) =>
    row("td", [duration(ago_s) + " ago", make("div", "sign " + ({ ready: "ready", not_ready: "down" }[kind] ?? "note"), text + (nodes.reported ? " *" : ""))])));
  $("main").hidden = false;
}

for (let shown; ; await new Promise(done => setTimeout(done, REFRESH_MS))) {
  let error = "The agent does not answer";
  try {
    const answer = await fetch("cluster.json", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (answer.ok) {
      show(await answer.json());
      [shown, error] = [performance.now(), ""];
    } else {
      error = "The agent says: " + (await answer.text()).trim();
    }
  } catch (cause) {
    console.warn(cause);
  }
  if (error) document.title = "No view - prismesh";
  $("#error").hidden = !error;
  $("#error").textContent = error + (shown ? `. This view is ${duration((performance.now() - shown) / 1000)} old.` : "");
}
