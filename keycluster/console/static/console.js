// The theme switch, copy buttons, file fields, and parts of a page that load late or refresh. Pages and forms work without it.
"use strict";

const root = document.documentElement;
if (localStorage.theme) root.dataset.theme = localStorage.theme;

function toggleTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
}

async function copy(button) {
  await navigator.clipboard.writeText(button.parentElement.querySelector("code").textContent);
  button.classList.add("copied");
  setTimeout(() => button.classList.remove("copied"), 1200);
}

const FOCUSABLE = "a[href], button, summary, [tabindex]";
const shown = new WeakMap();

// Replaces an element's content with a fragment that the server has rendered and escaped.
async function load(element, url) {
  try {
    const response = await fetch(url, { headers: { "X-Fragment": "1" }, signal: AbortSignal.timeout(65000) });
    if (response.status === 401) return location.reload();
    const html = await response.text();
    if (shown.get(element) !== html) {
      const focused = [...element.querySelectorAll(FOCUSABLE)].indexOf(document.activeElement);
      element.innerHTML = html;
      element.querySelectorAll(FOCUSABLE)[focused]?.focus({ preventScroll: true });
      shown.set(element, html);
      activate(element);
    }
  } catch {
    showOffline(element);
  }
  element.removeAttribute("aria-busy");
}

function showOffline(element) {
  shown.delete(element);
  element.querySelectorAll(".loading, .offline").forEach((old) => old.remove());
  const alert = Object.assign(document.createElement("p"), { className: "alert bad offline", role: "alert" });
  alert.textContent = "The console doesn't respond, so this part is missing or out of date.";
  element.prepend(alert);
}

async function refresh(element) {
  while (element.isConnected) {
    await new Promise((resolve) => setTimeout(resolve, element.dataset.seconds * 1000));
    const selection = getSelection();
    const isSelected = !selection.isCollapsed && element.contains(selection.anchorNode);
    if (!document.hidden && !isSelected) await load(element, element.dataset.live);
  }
}

// A narrow table shows each row as a block (console.css), in which each cell repeats its column's heading.
function labelCells(table) {
  for (const cell of table.querySelectorAll("tbody tr:not(.reason) > td:not(:first-child, [colspan], [colspan] ~ *)")) {
    const heading = table.tHead?.rows[0].cells[cell.cellIndex];
    if (heading && !heading.querySelector(".visually-hidden")) cell.dataset.label ??= heading.textContent;
  }
}

function activate(parent) {
  parent.querySelectorAll("table").forEach(labelCells);
  parent.querySelectorAll("[data-load]").forEach((element) => load(element, element.dataset.load));
  parent.querySelectorAll("[data-live]").forEach(refresh);
}

document.addEventListener("DOMContentLoaded", () => {
  document.querySelectorAll("[data-needs-script]").forEach((element) => (element.hidden = false));
  activate(document);
  // The response to a POST isn't cached, so going back to it would show the browser's error page. This makes it a GET.
  if (document.querySelector("[data-posted]")) history.replaceState(null, "", location.href);
});

// Puts a file into a text field: as it is if it is text, and otherwise in Base64. Forms can't carry files.
document.addEventListener("change", async ({ target }) => {
  if (!target.dataset.readInto || !target.files.length) return;
  const { [target.dataset.readInto]: field, encoding } = target.form.elements;
  const bytes = new Uint8Array(await target.files[0].slice(0, 65537).arrayBuffer());
  const content = Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
  const isText = /^[ -~\t\r\n]*$/.test(content) || content.includes("-----BEGIN ");
  field.value = isText ? content : btoa(content);
  if (!isText || content.includes("-----BEGIN ")) encoding.value = "base64";
  else encoding.value = ""; // The user must choose: hexadecimal digits are also valid Base64.
});

document.addEventListener("click", (event) => {
  const button = event.target.closest("button");
  if (button?.matches("[data-copy]")) copy(button);
  if (button?.matches("[data-theme-toggle]")) toggleTheme();
  if (button?.matches("[data-back]")) history.back();
});

// A double click must not create two keys. A download leaves the page in place, so the mark also expires.
document.addEventListener("submit", (event) => {
  const button = event.submitter;
  if (button?.hasAttribute("aria-busy")) return event.preventDefault();
  button?.setAttribute("aria-busy", "true");
  setTimeout(() => button?.removeAttribute("aria-busy"), 10000);
});
