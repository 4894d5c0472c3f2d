// The images of a message, as data URLs: the page loads none from elsewhere.

import { element } from "./answer.mjs";

const TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif", "image/avif", "image/bmp", "image/tiff"];
const MAX_FILE_MIB = 64;

function readAsDataUrl(file) {
  return new Promise((resolve, reject) => {
    if (!TYPES.includes(file.type)) throw new Error("is not a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF image");
    if (file.size > MAX_FILE_MIB * 2 ** 20) throw new Error(`is larger than ${MAX_FILE_MIB} MiB`);
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(new Error("cannot be read"));
    reader.readAsDataURL(file);
  });
}

export const thumbnail = (url) => Object.assign(element("img", "thumbnail"), { src: url, alt: "An attached image" });

// Images come first, so that several questions about them share a cached prefix.
export function userMessage(text, urls = []) {
  if (!urls.length) return { role: "user", content: text };
  const images = urls.map((url) => ({ type: "image_url", image_url: { url } }));
  return { role: "user", content: [...images, { type: "text", text }] };
}

// The images that the next message will have. They are shown in `node`, each with a button that removes it.
export class Attachments {
  #urls = [];

  constructor(node, onChange) {
    this.node = node;
    this.onChange = onChange;
  }

  get urls() {
    return this.#urls;
  }

  set urls(urls) {
    this.#urls = urls;
    this.node.replaceChildren(...urls.map((url, index) => this.#removable(url, index)));
    this.onChange(urls);
  }

  async add(files) {
    const problems = [];
    for (const file of [...files]) {
      try {
        const url = await readAsDataUrl(file);
        this.urls = [...this.urls, url];
      } catch (error) {
        problems.push(`${file.name} ${error.message}.`);
      }
    }
    this.node.querySelector(".bad")?.remove();
    if (problems.length) this.node.append(Object.assign(element("p", "bad", problems.join(" ")), { role: "alert" }));
  }

  #removable(url, index) {
    const title = "Remove this image";
    const remove = Object.assign(element("button", "", "×"), { type: "button", title, ariaLabel: title });
    remove.onclick = () => (this.urls = this.urls.toSpliced(index, 1));
    return element("span", "attachment", thumbnail(url), remove);
  }
}
