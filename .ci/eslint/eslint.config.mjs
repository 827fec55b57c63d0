// `make lint-js` copies this file beside the installed packages. Its patterns are relative to the project's root.

import js from "@eslint/js";
import globals from "globals";

const BROWSER_SCRIPTS = ["ayder/**/*.js", "tests/**/*.js"];
const NODE_CLIENT = ["ayder/javascript/ayder.js", "ayder/javascript/client/*.js"];

export default [
  { ignores: ["build/", "dist/", "examples/node/generated/build/", "**/site-packages/"] },
  js.configs.recommended,
  { files: BROWSER_SCRIPTS, ignores: NODE_CLIENT, languageOptions: { globals: globals.browser } },
  { files: ["**/*.mjs", ...NODE_CLIENT], languageOptions: { globals: globals.nodeBuiltin } },
  { files: ["**/*.cjs"], languageOptions: { globals: globals.node } },
];
