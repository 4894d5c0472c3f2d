// Makes the ids of chats, revisions, turns and attachments. `crypto.randomUUID` is missing on plain HTTP.

export const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
