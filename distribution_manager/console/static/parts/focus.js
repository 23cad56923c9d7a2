// Invariant: if the element with the keyboard's focus leaves the page, the card in which it was gets the focus.

export function keepFocusNear() {
  let last, card;
  addEventListener("focusin", ({ target }) => {
    if (!target.closest("dialog")) [last, card] = [target, target.closest(".card[tabindex]")];
  });
  new MutationObserver(() => {
    if (!last || last.isConnected || document.activeElement !== document.body) return;
    (card?.isConnected ? card : document.querySelector("main"))?.focus({ preventScroll: true });
  }).observe(document.body, { childList: true, subtree: true });
}
