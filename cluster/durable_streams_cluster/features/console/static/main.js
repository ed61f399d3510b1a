/** The entry point: chooses between the sign-in page and the console, and switches when the credentials change. */

import { closeDialogs } from "./components/dialog.js";
import { errorState, loadingState } from "./components/states.js";
import { apiEvents, backOff, token } from "./lib/api.js";
import { h, replace } from "./lib/dom.js";
import { patch } from "./lib/patch.js";
import { loadSession, session } from "./lib/session.js";
import { applyTheme } from "./lib/theme.js";
import { allowedSections } from "./routes.js";
import { createLayout } from "./shell/layout.js";
import { createSignInPage } from "./shell/sign-in.js";

let screen = new AbortController();

/** Stop all work of the current screen, and show the one that `create` returns for a new abort signal. */
function show(create) {
  screen.abort();
  screen = new AbortController();
  closeDialogs();
  replace(document.getElementById("app"), create(screen.signal));
  const autofocused = document.querySelector("[autofocus]");
  if (autofocused instanceof HTMLElement) autofocused.focus();
}

async function start() {
  const splash = h("main", { class: "splash" }, loadingState());
  show(() => splash);
  const { signal } = screen;
  for (let failures = 0; ; failures++) {
    try {
      await loadSession(signal);
      break;
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === 401) return showSignIn(error);
      patch(splash, errorState(error, { onRetry: start }));
      if (!error.isTransient) return;
      await backOff(error, failures, signal);
    }
  }
  if (session.isAnonymous && allowedSections().length === 0) showSignIn();
  else showConsole();
}

function showConsole() {
  show((signal) => {
    const onUnauthorized = (event) => showSignIn(event.detail);
    apiEvents.addEventListener("unauthorized", onUnauthorized, { signal });
    return createLayout({ signal, onSignIn: () => showSignIn(null, start), onSignOut: signOut });
  });
}

/** Ask for a token. The address stays, so a deep link opens afterwards. `error` is the 401 that led here, if any. */
function showSignIn(error, onCancel) {
  const notice = error && token.get() && `The token is no longer accepted: ${error.message}`;
  token.set(null);
  show(() => createSignInPage({ notice, onSignedIn: showConsole, onCancel }));
}

function signOut() {
  token.set(null);
  history.replaceState(null, "", "#/"); // The next user should not see which stream was open.
  start();
}

// Leaving a view aborts its requests, which is not an error.
addEventListener("unhandledrejection", (event) => {
  if (event.reason?.name === "AbortError") event.preventDefault();
});
applyTheme();
start();
