// The policy editor: puts the cursor at an error, and keeps unsaved text in the tab in case the session expires.
"use strict";

const editor = document.querySelector("textarea[data-draft]");
if (editor) {
  const name = `draft ${editor.dataset.draft}`;
  const restore = document.querySelector("[data-restore]");
  const save = document.querySelector("[data-save]");
  const edited = () => {
    sessionStorage.setItem(name, editor.value);
    if (save) save.disabled = editor.value !== editor.defaultValue; // Only a previewed text can be saved.
  };
  if (document.querySelector("main > .alert.ok")) sessionStorage.removeItem(name);
  const draft = sessionStorage.getItem(name);
  restore.hidden = draft === null || draft === editor.value;
  restore.addEventListener("click", () => {
    editor.value = draft;
    restore.hidden = true;
    edited();
  });
  editor.addEventListener("input", edited);
  if (editor.dataset.line) {
    const before = editor.value.split("\n").slice(0, editor.dataset.line - 1);
    const offset = before.reduce((sum, line) => sum + line.length + 1, editor.dataset.column - 1);
    editor.setSelectionRange(offset, offset + 1);
    editor.focus({ preventScroll: true });
    editor.scrollTop = (before.length - 4) * parseFloat(getComputedStyle(editor).lineHeight);
  }
}
