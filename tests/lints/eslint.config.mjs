// The recommended rules, for scripts that run in Node.js or in a browser.
//
// typescript-eslint parses with the API of TypeScript 6, which TypeScript 7 does not have. So package.json installs
// both: `typescript` for this parser, and `typescript-7` for `tsc`.

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

export default defineConfig(
  js.configs.recommended,
  { languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
);
