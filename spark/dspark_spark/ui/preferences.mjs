// Stores the preferences that all tabs share, in localStorage. They hold nothing that the user has written.

const keyOf = (name) => `dspark ${name} ${location.pathname}`; // one proxy may have several servers behind it

export function readPreference(name) {
  try {
    return JSON.parse(localStorage.getItem(keyOf(name)));
  } catch {
    return null;
  }
}

export function writePreference(name, value) {
  try {
    localStorage.setItem(keyOf(name), JSON.stringify(value));
  } catch {
    // The browser allows no storage, so the choice lasts until the page is closed.
  }
}
