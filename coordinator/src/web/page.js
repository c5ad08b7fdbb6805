// Polls the page, and changes only what differs: focus, selections and open details stay.
const POLL_INTERVAL_MS = 1500;
const REQUEST_TIMEOUT_MS = 20000;

function update(shown, fresh) {
  // A link or form that leads elsewhere is another one, and must not inherit the focus.
  const target = (node) => node.getAttribute?.("href") ?? node.getAttribute?.("action");
  const same = shown.nodeName === fresh.nodeName && target(shown) === target(fresh);
  if (shown.isEqualNode(fresh)) return;
  if (!same || shown.nodeType !== Node.ELEMENT_NODE) return shown.replaceWith(fresh);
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

for (let updatedAt = new Date(); ; ) {
  await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.status >= 500) throw new Error(response.statusText);
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
    // A page without this script may have a form that the user is about to edit.
    if (!fresh.querySelector("script")) location.replace(location.href);
    document.title = fresh.title;
    update(document.body, fresh.body);
    updatedAt = new Date();
  } catch {
    document.getElementById("stale").textContent = `No coordinator is reachable. Last updated ${updatedAt.toLocaleString()}.`;
  }
}
