// The one home of what the user has chosen: the time range, the filters and the selection.
//
// Controls only call its methods, and show what it holds after each "change" event. They keep no state of their own.
"use strict";

const MIN_SPAN = 2e-5;
const OUTCOMES = ["ok", "refused", "unknown"];
// `hide` lists outcomes, with commas between them.
const NO_FILTERS = Object.freeze({workload: "", operation: "", key: "", client: "", hide: "", search: ""});

class TimelineView extends EventTarget {
  #end = 1;
  // `zoom` is null while the whole run is shown, however long that becomes.
  #state = {zoom: null, filters: NO_FILTERS, selection: null};

  get state() {
    return this.#state;
  }

  get filters() {
    return this.#state.filters;
  }

  get selection() {
    return this.#state.selection;
  }

  get range() {
    return this.#fit(this.#state.zoom) ?? {from: 0, to: this.#end};
  }

  get span() {
    return this.range.to - this.range.from;
  }

  get middle() {
    return (this.range.from + this.range.to) / 2;
  }

  get showsAll() {
    return this.#fit(this.#state.zoom) === null;
  }

  set end(seconds) {
    this.#end = seconds;
  }

  change(changes) {
    this.#state = {...this.#state, ...changes};
    this.dispatchEvent(new Event("change"));
  }

  filter(changes) {
    this.change({filters: {...this.filters, ...changes}});
  }

  select(selection) {
    this.change({selection});
  }

  show(from, to) {
    this.change({zoom: this.#fit({from, to})});
  }

  showAll() {
    this.change({zoom: null});
  }

  // Multiplies the span by `factor`, and keeps the time `at` in its place.
  zoom(factor, at = this.middle) {
    const span = Math.max(MIN_SPAN, this.span * factor);
    const from = at - ((at - this.range.from) / this.span) * span;
    this.show(from, from + span);
  }

  pan(seconds) {
    this.show(this.range.from + seconds, this.range.to + seconds);
  }

  // Moves a range into the run. Returns null if it covers all of it.
  #fit(range) {
    if (!range) return null;
    const span = Math.max(MIN_SPAN, range.to - range.from);
    if (span > this.#end * 0.9999) return null;
    const from = Math.max(0, Math.min((range.from + range.to - span) / 2, this.#end - span));
    return {from, to: from + span};
  }
}
