// The images and text files of a message. Images are data URLs, since the page loads none from elsewhere.

import { element } from "./dom.mjs";
import { decodeTextFile } from "./text_files.mjs";

const IMAGE_TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif", "image/avif", "image/bmp", "image/tiff"];
const MAX_IMAGE_MIB = 64;
const MAX_TEXT_MIB = 16;

function read(file, readerMethod, maxMib) {
  return new Promise((resolve, reject) => {
    if (file.size > maxMib * 2 ** 20) throw new Error(`is larger than ${maxMib} MiB`);
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(new Error("cannot be read"));
    reader[readerMethod](file);
  });
}

export const thumbnail = (url) => Object.assign(element("img", "thumbnail"), { src: url, alt: "An attached image" });

export function fileLabel({ name, text }) {
  return element("span", "file", name, element("span", "quiet", ` · ${text.length.toLocaleString("en")} characters`));
}

// What the next message will have. It is shown in `node`, each item with a button that removes it.
export class Attachments {
  images = [];
  files = [];

  constructor(node, onChange) {
    this.node = node;
    this.onChange = onChange;
  }

  get isEmpty() {
    return !this.images.length && !this.files.length;
  }

  set(images, files) {
    this.images = images;
    this.files = files;
    this.node.replaceChildren(
      ...images.map((url, index) => removable(thumbnail(url), () => this.set(images.toSpliced(index, 1), files))),
      ...files.map((file, index) => removable(fileLabel(file), () => this.set(images, files.toSpliced(index, 1)))),
    );
    this.onChange();
  }

  async add(files) {
    const problems = [];
    for (const file of [...files]) {
      await this.#addOne(file).catch((error) => problems.push(`${file.name} ${error.message}.`));
    }
    this.node.querySelector(".bad")?.remove();
    if (problems.length) this.node.append(Object.assign(element("p", "bad", problems.join(" ")), { role: "alert" }));
  }

  // Text is known by its bytes, since browsers take a `.ts` file for a video.
  async #addOne(file) {
    if (IMAGE_TYPES.includes(file.type)) {
      const url = await read(file, "readAsDataURL", MAX_IMAGE_MIB);
      this.set([...this.images, url], this.files);
      return;
    }
    const text = decodeTextFile(new Uint8Array(await read(file, "readAsArrayBuffer", MAX_TEXT_MIB)));
    this.set(this.images, [...this.files, { name: file.name, text }]);
  }
}

function removable(preview, onclick) {
  const title = "Remove this attachment";
  const remove = Object.assign(element("button", "", "×"), { type: "button", title, ariaLabel: title, onclick });
  return element("span", "attachment", preview, remove);
}
