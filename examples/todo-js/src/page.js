/** The page calls the service that serves it. Its paths are relative, so the module can be deployed at any path. */
export const page = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>To do</title>
<style>
  :root { color-scheme: light dark }
  body { font: 1rem/1.5 system-ui; max-width: 30rem; margin: 2rem auto; padding: 0 1rem }
  ul { list-style: none; padding: 0 }
  li { display: flex; gap: .5rem; align-items: center }
  li label { flex: 1 }
  :checked + span { text-decoration: line-through; opacity: .6 }
</style>
<h1>To do</h1>
<form><input name="text" aria-label="New item" required autofocus> <button>Add</button></form>
<ul></ul>
<p role="status"></p>
<script>
  const list = 'lists/' + encodeURIComponent(new URLSearchParams(location.search).get('list') ?? 'mine');
  const [form, items, status] = ['form', 'ul', '[role=status]'].map((name) => document.querySelector(name));

  async function ask(path, method = 'GET', body) {
    const headers = { 'content-type': 'application/json' };
    const reply = await fetch(path, { method, headers, body: body && JSON.stringify(body) });
    status.textContent = reply.ok ? '' : (await reply.json()).detail;
    return reply;
  }

  async function show() {
    const all = await (await ask(list)).json();
    items.replaceChildren(...all.map(({ id, text, done }) => {
      const item = document.createElement('li');
      const label = item.appendChild(document.createElement('label'));
      const box = label.appendChild(Object.assign(document.createElement('input'), { type: 'checkbox', checked: done }));
      label.appendChild(document.createElement('span')).textContent = ' ' + text;
      const remove = item.appendChild(Object.assign(document.createElement('button'), { textContent: 'Delete' }));
      box.onchange = () => ask(list + '/' + id, 'PATCH', { done: box.checked }).then(show);
      remove.onclick = () => ask(list + '/' + id, 'DELETE').then(show);
      return item;
    }));
  }

  form.onsubmit = (event) => {
    event.preventDefault();
    ask(list, 'POST', { text: form.text.value }).then(show);
    form.reset();
  };
  show();
</script>
</html>
`;
