/** Returns 128 random bits as text. Unlike `crypto.randomUUID`, this works on pages without HTTPS. */
export const newId = () => [...crypto.getRandomValues(new Uint32Array(4))].map(n => n.toString(36).padStart(7, "0")).join("")
