/** The page that asks for a token. */

import { button } from "../components/button.js";
import { codeBlock } from "../components/copy.js";
import { field } from "../components/form.js";
import { banner } from "../components/states.js";
import { token } from "../lib/api.js";
import { h, replace } from "../lib/dom.js";
import { loadSession } from "../lib/session.js";

const MINT_COMMAND = "durable-streams token mint \\\n  --auth-file secure/auth.toml \\\n  --all '*' --allow admin";

/**
 * Create the sign-in page.
 *
 * @param {{notice?: string, onSignedIn: () => void, onCancel?: () => void}} options `notice` says why the page appears.
 */
export function createSignInPage({ notice, onSignedIn, onCancel }) {
  document.title = "Sign in · Durable Streams";
  // The input has no name, so no form submission can put the token into a URL.
  const input = h("input", { type: "password", class: "mono", required: true, autofocus: true, autocomplete: "off" });
  const feedback = h("div", { class: "sign-in-feedback" }, notice ? banner("warning", notice) : null);

  async function onsubmit(event) {
    event.preventDefault();
    try {
      token.set(parseToken(input.value));
      await loadSession();
    } catch (error) {
      token.set(null);
      replace(feedback, banner("danger", `Cannot sign in: ${error.message}`));
      input.select();
      return;
    }
    onSignedIn();
  }

  return h(
    "main",
    { class: "splash" },
    h(
      "form",
      { class: "card sign-in stack", onsubmit },
      h("img", { src: "logo.svg", alt: "", width: 40, height: 40 }),
      h("div", h("h1", "Sign in to Durable Streams"), h("p", { class: "muted" }, location.host)),
      feedback,
      field({ label: "Token", hint: "It stays in this tab until you sign out or close the tab." }, input),
      button({ label: "Sign in", type: "submit", variant: "primary" }),
      onCancel && button({ label: "Continue without a token", variant: "ghost", onclick: onCancel }),
      h("details", h("summary", "How do I get a token?"), codeBlock(MINT_COMMAND, { label: "command" })),
    ),
  );
}

function parseToken(text) {
  const value = text.trim().replace(/^Bearer +/i, "");
  if (!/^[!-~]+$/.test(value)) throw new Error("a token has only ASCII characters and no spaces");
  return value;
}
