// Formats numbers for the server's live page and the referee's page. Times are in milliseconds.

export const formatSeconds = (ms, digits = 1) => `${(ms / 1000).toFixed(digits)} s`;

/** Writes a time in the unit that suits it: `63 ms`, `4.6 s`. */
export const formatDuration = (ms) => (ms < 1000 ? `${Math.round(ms)} ms` : formatSeconds(ms));

/** Writes a count with its noun: `1 server`, `3 servers`. */
export const plural = (count, noun, nouns = `${noun}s`) => `${count} ${count === 1 ? noun : nouns}`;
