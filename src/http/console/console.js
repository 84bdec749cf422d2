// The console's only script. Pages work without it; it adds live refresh, local times and keyboard shortcuts.
const all = (selector, from = document) => [...from.querySelectorAll(selector)];
const part = (id) => document.getElementById(id);

// Apply the theme before the first paint, so that the page does not flash.
function theme(name) {
  document.documentElement.dataset.theme = name;
  localStorage.setItem('theme', name);
  for (const button of all('[data-set-theme]')) button.ariaPressed = String(button.dataset.setTheme === name);
}
theme(localStorage.getItem('theme') ?? 'auto');

// Fill in the values that only the browser knows: times in the local zone, and the broker's URL.
const minute = { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' };
const day = { day: 'numeric', month: 'short', ...minute };
const second = { ...minute, second: '2-digit' };
const shapes = { minute, second, day, date: { day: 'numeric', month: 'short' }, exact: { ...day, ...second, fractionalSecondDigits: 3 } };
function localize(from) {
  for (const spot of all('[datetime]', from)) {
    const at = spot.getAttribute('datetime');
    const shape = shapes[spot.dataset.shape ?? 'minute'];
    spot.title = at;
    if (shape) spot.textContent = new Date(at).toLocaleString('en-GB', shape);
  }
  // The URL goes between single quotes in a shell command, so encode quotes and other special characters.
  const origin = new URL('../', location).href.replace(/['!$`;&|()]/g, (special) => '%' + special.charCodeAt(0).toString(16));
  for (const spot of all('[data-origin]', from)) spot.textContent = origin;
}

// Filters are kept in the URL, so that a reload, Back or a shared link shows the same page.
function addressOf(form) {
  const isTime = form.elements.at?.value && (form.elements.to?.value ?? 'time') === 'time';
  // Spaces around a typed name come from pasting. Those of a name that a link has filled in are part of it.
  const isTyped = (field) => field?.type === 'text' && field.value !== field.defaultValue;
  const state = [...new FormData(form)].map(([name, value]) => [name, isTyped(form.elements[name]) ? value.trim() : value])
    .filter(([name, value]) => value && (isTime || !/^(at|zone)$/.test(name)));
  return '?' + new URLSearchParams(state);
}
function remember(form, changed) {
  if (changed && 'all' in changed.dataset) for (const box of all('[data-count]', form)) box.checked = changed.checked;
  // Ticks, the page number and an open question belong to the list that this change replaces.
  const isFilter = changed?.closest('.filters');
  if (isFilter) for (const box of all('[name=cause]:checked', form)) box.checked = false;
  if (isFilter || changed?.matches('[name=cause], [data-all]')) {
    for (const box of all('[name=letter]:checked', form)) box.checked = false;
    form.querySelector('#pages [name=from]')?.remove();
  }
  if (changed) document.querySelector('form#outcome')?.remove();
  if (changed?.dataset.means) form.elements.to.value = changed.dataset.means;
  for (const zone of all('[data-zone]', form)) zone.value = new Date(form.elements.at.value || Date.now()).getTimezoneOffset();
  history.replaceState(null, '', addressOf(form));
  mark();
  for (const button of all('button[form=planned]')) button.disabled = true; // they would submit the old selection until the preview reloads
  clearTimeout(form.soon);
  form.soon = setTimeout(refresh, 200, true);
}

// Update each select-all checkbox to show whether all, some or none of its rows are selected.
function mark() {
  for (const box of all('[data-all]')) {
    const boxes = all('[data-count]', box.form);
    const picked = boxes.filter(({ checked }) => checked).length;
    Object.assign(box, { checked: picked > 0 && picked === boxes.length, indeterminate: picked > 0 && picked < boxes.length });
  }
}

// Auto-refresh updates only the elements on screen, and pauses in a hidden tab. Nothing moves under the pointer, and table
// rows stay in place: existing rows get new values, and removed rows fade. A button shows what was held back (`anew`).
const visible = new Set();
const eye = new IntersectionObserver((parts) =>
  parts.forEach(({ isIntersecting, target }) => visible[isIntersecting ? 'add' : 'delete'](target)));
// Returns the number of new rows that it has left out, and whether outdated content remains.
function renew(old, fresh, anew) {
  const rows = all('tr[id], li[id]', old);
  const news = fresh ? all('tr[id], li[id]', fresh) : [];
  const focus = document.activeElement;
  const isHeld = old.matches(':hover') || old.contains(focus) || old.querySelector('details[open]');
  const isPassing = old.dataset.live === 'always' || (!rows.length && old.querySelector('[data-soon]'));
  const known = new Set(rows.map(({ id }) => id));
  const added = news.filter(({ id }) => !known.has(id)).length;
  const hasLost = news.length - added < rows.length;
  // A ticked row that has left the list keeps its name.
  for (const name of fresh ? all('[data-unlisted]', fresh) : []) {
    const before = part(name.dataset.unlisted)?.closest('tr').querySelector('.cut');
    if (before) name.textContent = before.textContent;
  }
  if (anew || isPassing || ((!rows.length || follows() || (hasLost && !added)) && !isHeld)) {
    const chosen = fresh?.value; // saved because replacing a <select>'s options selects the last one
    if (old.outerHTML !== fresh?.outerHTML) old.replaceChildren(...fresh?.childNodes ?? []);
    if (old.matches('select')) old.value = chosen;
    if (!focus.isConnected) part(focus.id)?.focus();
    return { added: 0, isStale: false };
  }
  if (!rows.length) return { added: 0, isStale: old.textContent !== (fresh?.textContent ?? '') };
  for (const row of rows) {
    const now = news.find(({ id }) => id === row.id);
    row.classList.toggle('gone', !now);
    [...now?.children ?? []].forEach((cell, nth) => {
      const known = row.children[nth];
      if (known && known.outerHTML !== cell.outerHTML && !known.querySelector('input, :focus')) known.replaceWith(cell);
    });
  }
  return { added, isStale: hasLost };
}
// Give the page a new time only if it is all current. Otherwise offer to bring it up to date.
function report(fresh, added, isStale) {
  if (isStale) outdate('warn', 'Partly outdated since ');
  else part('live').replaceWith(fresh);
  if (!added && !isStale) return part('anew')?.remove();
  if (!part('anew')) part('live').before(Object.assign(document.createElement('button'), { type: 'button', className: 'go', id: 'anew' }));
  part('anew').textContent = added ? `Show ${added} new ${added === 1 ? 'row' : 'rows'}` : 'Show changes';
}
function outdate(state, words) {
  part('live').className = `state ${state}`;
  part('live').firstChild.data = words;
}
const follows = () => document.querySelector('[name=follow]:checked');
// While the page has values that are still loading (`data-soon`), refresh quickly with exponential backoff.
let next;
let haste = 0;
function plan(page) {
  const wasMissing = haste || page === document; // if so, refresh after 1 s, because some values may still be unknown
  haste = page.querySelector('main [data-soon]') ? Math.min(haste * 2 || 100, 1000) : 0;
  clearTimeout(next);
  next = setTimeout(refresh, haste || (follows() || wasMissing ? 1000 : 5000));
}
let turn = 0;
let isAnew = false;
async function refresh(anew) {
  clearTimeout(next);
  isAnew ||= anew === true;
  if (document.hidden || !part('live')) return; // forms and confirmations lack this element, and are never refreshed
  const mine = ++turn;
  try {
    const parts = isAnew || haste ? all('[data-live]') : [...visible];
    const headers = { 'X-Parts': parts.map(({ id }) => id).join() };
    const asked = location.href;
    const answer = await fetch(asked, { headers, signal: AbortSignal.timeout(15000) });
    if (answer.status === 401) return location.reload(); // the token has expired, so show the sign-in form
    if (!answer.ok) throw answer;
    const page = read(await answer.text());
    if (mine !== turn || asked !== location.href) return; // a newer request has superseded this one
    const isLoading = haste > 0; // the problem list is incomplete until all its queries have finished
    plan(page);
    // When a replay or deletion ends, show its result in all lists.
    isAnew ||= Boolean(document.querySelector('#jobs [data-soon]') && !page.querySelector('#jobs [data-soon]'));
    const results = [];
    const isWhole = !page.querySelector('[data-soon]:not(#jobs *)');
    for (const old of parts) {
      const fresh = page.getElementById(old.id);
      // While a list is still loading, keep its old rows and the user's selection.
      if (!isWhole && !fresh?.children.length && old.querySelector(isAnew ? 'input:checked' : 'tr')) continue;
      results.push(renew(old, fresh, isAnew || (isLoading && old.id === 'needs')));
    }
    isAnew &&= !isWhole;
    for (const selector of ['main h1', '.head > .state']) {
      const [old, fresh] = [document, page].map((from) => from.querySelector(selector));
      if (old && fresh && old.textContent !== fresh.textContent) old.replaceWith(fresh);
    }
    if (page.head.querySelector('title')) document.title = page.title;
    report(page.getElementById('live'), results.reduce((sum, { added }) => sum + added, 0), results.some(({ isStale }) => isStale));
    mark();
  } catch {
    if (part('live')) outdate('bad', 'Refresh failed. Last updated at '); // keep the old values and their time
    if (mine === turn) next = setTimeout(refresh, 5000);
  }
}
function read(text) {
  const page = new DOMParser().parseFromString(text, 'text/html');
  localize(page);
  return page;
}

// Submit a form in the background, replace the page with the response, and update the URL to match.
async function submit(event) {
  const { target: form, submitter: by } = event;
  if ('leaves' in form.dataset) return; // signing in or out needs a normal page load
  event.preventDefault();
  if ((by?.getAttribute('formmethod') ?? form.method) !== 'post') return remember(form);
  const address = by?.hasAttribute('formaction') ? by.formAction : form.getAttribute('action');
  const body = new URLSearchParams([...new FormData(form, by)]);
  const buttons = all('button').filter((button) => button.form === form);
  for (const button of buttons) button.disabled = true;
  const answer = await fetch(address, { method: 'POST', body }).catch(() => null);
  const page = read(await answer?.text().catch(() => '') ?? '');
  if (answer?.status === 401 || !page.querySelector('main:not([data-error])')) {
    // Keep the current page, so that the user's input is not lost.
    for (const button of buttons) button.disabled = false;
    const why = page.querySelector('main[data-error] > p')?.textContent ?? `HTTP status ${answer?.status}`;
    if (answer?.status === 401) return complain('Your token has expired. Sign in again in another tab, then repeat the action.');
    return complain(answer ? `The action failed: ${why}` : 'No response: reload to check whether the action succeeded.');
  }
  // Preserve unsent input in the page's other forms.
  for (const field of all('form[data-keep] [id^=field-]').filter((field) => field.form !== form)) {
    const fresh = page.getElementById(field.id);
    if (fresh) fresh.value = field.value;
  }
  for (const selector of ['main', '.rail nav']) document.querySelector(selector).replaceWith(page.querySelector(selector));
  document.title = page.title;
  begin();
  scrollTo(0, 0);
  document.querySelector('[aria-invalid]')?.focus();
  const state = document.querySelector('[data-state]');
  const shown = part('main').dataset.address ?? (state && addressOf(state));
  if (shown) history.replaceState(null, '', shown);
}
function complain(text) {
  part('complaint')?.remove();
  const note = Object.assign(document.createElement('p'), { id: 'complaint', className: 'outcome state bad', role: 'alert', textContent: text });
  document.querySelector('.head').after(note);
  note.scrollIntoView({ block: 'center' });
}

// Show one crosshair on all charts. The values are read from the SVG paths, which use the data's units.
function readOut({ type, clientX, currentTarget }) {
  const inside = type === 'pointermove';
  const box = currentTarget.querySelector('.chart').getBoundingClientRect();
  const share = inside ? Math.min(1, Math.max(0, (clientX - box.left) / box.width)) : 1;
  for (const chart of all('.chart')) {
    const line = { x1: share * 100 + '%', x2: share * 100 + '%', visibility: inside ? 'visible' : 'hidden' };
    for (const name in line) chart.querySelector('.cross').setAttribute(name, line[name]);
    all('output', chart.parentNode).forEach((output, nth) => {
      const points = [...chart.querySelector(`[data-line="${nth}"]`).getAttribute('d').matchAll(/[ML](\S+?) ([\d.]+)/g)];
      const at = inside ? Math.round(share * chart.dataset.steps) : Number(points.at(-1)?.[1]);
      const point = points.find(([, x]) => Number(x) === at);
      const digits = { maximumFractionDigits: chart.dataset.top < 5 ? 1 : 0 };
      output.textContent = point ? (chart.dataset.top - point[2]).toLocaleString('en-GB', digits) : '–';
    });
  }
}

// Load the Ctrl+K dialog's suggestions. Returns false if the request failed or the input has changed since.
async function find(field) {
  const { find: address, into } = field.dataset;
  const wanted = field.value.trim();
  const answer = await fetch(`${address}?text=${encodeURIComponent(wanted)}`).catch(() => null);
  const found = answer?.ok ? read(await answer.text()) : null;
  if (!found || field.value.trim() !== wanted) return false;
  part(into).replaceChildren(...found.body.childNodes);
  if (!part(into).querySelector('[data-soon]')) return true;
  await new Promise((goOn) => setTimeout(goOn, 200));
  return field.value.trim() === wanted && find(field);
}

// Keyboard shortcuts and clicks. Every shortcut also has a link, a button or a form.
function open(id) {
  if (!part(id).open) part(id).showModal();
  all('[data-find]', part(id)).forEach(find);
}
function keys(event) {
  const typing = event.target.matches('input:not([type=checkbox], [type=radio]), select, textarea');
  if (event.key.toLowerCase() === 'k' && (event.ctrlKey || event.metaKey)) open('jump');
  else if (event.key === '/' && !typing) (document.querySelector('main [type=search]') ?? document.querySelector('.jump'))?.focus();
  else if (event.key === '?' && !typing) open('keys');
  else if (/^(ArrowUp|ArrowDown|Enter)$/.test(event.key) && event.target.closest('#jump')) {
    const stops = all('#jump input, #jump a');
    const at = stops.indexOf(event.target);
    if (event.key === 'Enter' && at === 0) {
      // The suggestions may belong to an earlier input, so reload them first.
      find(event.target).then((isKnown) => isKnown && document.querySelector('#places a')?.click());
    } else if (event.key === 'Enter') stops[at]?.click();
    else stops.at((at + (event.key === 'ArrowDown' ? 1 : -1)) % stops.length).focus();
  } else return;
  event.preventDefault();
}
function click({ target }) {
  const button = target.closest('button');
  const asked = button?.dataset ?? {};
  if (asked.setTheme) theme(asked.setTheme);
  if (asked.open) open(asked.open);
  if (button?.id === 'anew') refresh(true);
  if (asked.copy) {
    getSelection().selectAllChildren(part(asked.copy)); // allows Ctrl+C if clipboard access is denied
    navigator.clipboard?.writeText(part(asked.copy).textContent);
  }
}

function begin() {
  turn++;
  plan(document);
  localize(document);
  mark();
  eye.disconnect();
  visible.clear();
  for (const live of all('[data-live]')) eye.observe(live);
  for (const figure of all('figure')) figure.onpointermove = figure.onpointerleave = readOut;
}
addEventListener('DOMContentLoaded', () => {
  theme(localStorage.getItem('theme') ?? 'auto');
  document.querySelector('nav [aria-current]')?.scrollIntoView({ block: 'nearest', inline: 'center' });
  begin();
  Object.assign(document, { onkeydown: keys, onclick: click, onvisibilitychange: refresh, onsubmit: submit });
  onhashchange = refresh;
  document.addEventListener('input', ({ target }) => {
    clearTimeout(target.soon);
    if (target.dataset.find) target.soon = setTimeout(find, 120, target);
    else if (target.form && 'state' in target.form.dataset) remember(target.form, target);
  });
});
