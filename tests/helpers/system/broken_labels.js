// Lists the labels of timelines that are cut off or that cover each other. It measures the text
// itself, so it does not depend on how a timeline places its labels.
[...document.querySelectorAll(".timeline .tl-track")].flatMap((track) => {
  const timeline = track.closest(".timeline");
  const labels = [];
  for (const walker = document.createTreeWalker(track, NodeFilter.SHOW_TEXT); walker.nextNode(); ) {
    const { data: text, parentElement: element } = walker.currentNode;
    const range = document.createRange();
    range.selectNode(walker.currentNode);
    if (text && element.checkVisibility() && !element.matches(".tl-mark")) {
      labels.push({ text, element, box: range.getBoundingClientRect() });
    }
  }
  const isCutOffBy = (element, box) => {
    const { left, right } = element.getBoundingClientRect();
    const isOutside = box.left < left - 1 || box.right > right + 1;
    if (element === timeline) return isOutside;
    return (isOutside && getComputedStyle(element).overflowX !== "visible") || isCutOffBy(element.parentElement, box);
  };
  const headings = [...track.parentElement.querySelectorAll(".tl-side, .tl-name")];
  const tooWide = headings.filter((heading) => heading.scrollWidth > heading.clientWidth + 1);
  const problems = labels.flatMap(({ text, element, box }, at) => [
    ...(isCutOffBy(element, box) ? [`"${text}" is cut off`] : []),
    ...labels
      .slice(0, at)
      .filter((other) => other.box.left < box.right - 1 && box.left < other.box.right - 1)
      .map((other) => `"${text}" covers "${other.text}"`),
  ]);
  return [...problems, ...tooWide.map((heading) => `"${heading.textContent}" is wider than its column`)];
})
