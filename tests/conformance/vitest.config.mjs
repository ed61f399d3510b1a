import { defineConfig } from "vitest/config";

export default defineConfig({
  cacheDir: `.vite`,
  test: {
    include: [process.env.CONFORMANCE_SUITE ?? `suite.test.mjs`],
    exclude: [],
    passWithNoTests: false,
    retry: 0,
    // The default of 5 s is too tight: one test compares 100 KiB byte by byte and takes 4 s on a busy machine.
    testTimeout: 120_000,
    allowOnly: false,
    reporters: [`./reporter.mjs`],
  },
});
