// `make eslint` lints all JavaScript and TypeScript with this. The tools are those of the client.

import { createRequire } from "node:module";

const require = createRequire(new URL("clients/typescript/", import.meta.url));
const { defineConfig, globalIgnores } = require("eslint/config");
const globals = require("globals");
const typescript = require("typescript-eslint");

const PAGE = "crates/gateway/page/**";

export default defineConfig(
  globalIgnores(["**/target/", "clients/typescript/dist/", "fuzz/"]),
  require("@eslint/js").configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "no-var": "error", "prefer-const": "error" } },
  { files: [PAGE], languageOptions: { globals: globals.browser } },
  { ignores: [PAGE], languageOptions: { globals: globals.node } },
  {
    files: ["clients/typescript/src/**/*.ts"],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: { "@typescript-eslint/explicit-module-boundary-types": "error" },
  },
);
