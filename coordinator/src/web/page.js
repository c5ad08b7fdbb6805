// Polls the page, and changes only what differs: focus, selections and open details stay.
// Also moves the cursor of a chart, and copies commands.
const POLL_INTERVAL_MS = 1500;
const REQUEST_TIMEOUT_MS = 20000;
const COPIED_MS = 2000;

function update(shown, fresh) {
  // A link or form that leads elsewhere is another one, and must not inherit the focus.
  const target = (node) => node.getAttribute?.("href") ?? node.getAttribute?.("action");
  const same = shown.nodeName === fresh.nodeName && target(shown) === target(fresh);
  if (shown.isEqualNode(fresh)) return;
  if (!same || shown.nodeType !== Node.ELEMENT_NODE) return shown.replaceWith(fresh);
  // This script writes their contents.
  if (shown.matches("output, .copy") && shown.title === fresh.title) return;
  for (const name of shown.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) shown.setAttribute(name, value);
  const [before, after] = [[...shown.childNodes], [...fresh.childNodes]];
  after.forEach((child, at) => (before[at] ? update(before[at], child) : shown.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}

// A dry run or a comparison takes some seconds.
addEventListener("submit", () => document.documentElement.classList.add("working"));
addEventListener("pageshow", () => document.documentElement.classList.remove("working"));

document.documentElement.classList.add("scripted");

addEventListener("click", async ({ target }) => {
  if (!target.matches(".copy")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    target.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    target.textContent = "Selected";
  }
  setTimeout(() => (target.textContent = "Copy"), COPIED_MS);
});

// The cursor keeps its time while the chart moves.
let cursor = null;
const pointsOf = (plot) => [...plot.querySelectorAll(".point")];
const nearest = (plot, offset) => pointsOf(plot).sort((a, b) => Math.abs(offset(a)) - Math.abs(offset(b)))[0];
const pointAtCursor = () => cursor && nearest(cursor.plot, (point) => point.dataset.at - cursor.at);

function showCursor(point) {
  const plot = point?.closest(".plot");
  if (cursor?.plot !== plot) cursor?.output.replaceChildren();
  cursor = point && { plot, output: plot.querySelector("output"), at: point.dataset.at };
  if (!cursor) return;
  cursor.output.style.setProperty("--x", `${point.x1.baseVal.value}%`);
  // A screen reader announces every change.
  if (cursor.output.textContent === point.textContent) return;
  cursor.output.replaceChildren(Object.assign(document.createElement("span"), { textContent: point.textContent }));
}

function followPointer({ target, clientX }) {
  const plot = target.closest?.(".plot");
  const box = plot?.getBoundingClientRect();
  showCursor(plot && nearest(plot, (point) => box.left + (box.width * point.x1.baseVal.value) / 100 - clientX));
}
addEventListener("pointermove", followPointer);
addEventListener("pointerdown", followPointer);
addEventListener("focusin", ({ target }) => {
  if (target !== cursor?.plot) showCursor(pointsOf(target).at(-1));
});
addEventListener("keydown", (event) => {
  if (event.key === "Escape") return showCursor(null);
  if (!event.target.matches(".plot") || event.altKey || event.metaKey) return;
  const points = pointsOf(event.target);
  const last = points.length - 1;
  const at = cursor?.plot === event.target ? points.indexOf(pointAtCursor()) : last;
  const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: last }[event.key];
  if (next === undefined) return;
  event.preventDefault();
  showCursor(points[next] ?? points[at]);
});

const isLive = (page) => page.querySelector("script[data-live]");
for (let updatedAt = new Date(); isLive(document); ) {
  await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.status >= 500) throw new Error(response.statusText);
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
    // A page that is not live may have a form that the user is about to edit.
    if (!isLive(fresh)) location.replace(location.href);
    document.title = fresh.title;
    update(document.body, fresh.body);
    showCursor(pointAtCursor());
    updatedAt = new Date();
  } catch {
    document.getElementById("stale").textContent = `No coordinator is reachable. Last updated ${updatedAt.toLocaleString()}.`;
  }
}
