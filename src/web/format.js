// Formats numbers for both pages. Times are in milliseconds.

export const formatSeconds = (ms, digits = 1) => `${(ms / 1000).toFixed(digits)} s`;
export const formatDuration = (ms) => (ms < 1000 ? `${Math.round(ms)} ms` : formatSeconds(ms));
export const plural = (n, noun, nouns = `${noun}s`) => `${n} ${n === 1 ? noun : nouns}`;
