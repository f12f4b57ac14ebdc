// Two members of the messenger talk from Node. Start the messenger, install the client's package, and run `node tea.mjs`.
import { connect } from "trilogue"

const { PAGE_URL = "http://127.0.0.1:8000", GATEWAY_URL = "http://127.0.0.1:4437" } = process.env
const post = async path => (await fetch(PAGE_URL + path, { method: "POST" })).text()
const signIn = name => connect({ url: GATEWAY_URL, getToken: () => post(`/token?name=${name}`) })

function until(client, condition) {
  return new Promise(resolve => {
    const check = async () => { if (await condition()) { stop(); resolve() } }
    const stop = client.on("change", check)
    check()
  })
}

await post("/account?name=ann")
const bobId = await post("/account?name=bob")
const [ann, bob] = await Promise.all([signIn("ann"), signIn("bob")])
await post("/rooms?name=ann&id=tea")
await until(ann, () => ann.room("chat/tea"))  // A grant reaches the gateways shortly after the call has returned.
await bob.call("Room", "tea", "invite", { member: bobId }).catch(error => console.log(`bob invites himself: ${error.type}`))
await ann.call("Room", "tea", "invite", { member: bobId })
await until(bob, () => bob.room("chat/tea"))

const arrived = new Promise(resolve => bob.on("message", message => message.room === "chat/tea" && resolve(message)))
await ann.send("chat/tea", { text: "who wants tea?" })
const { sender, value } = await arrived
console.log(`${await post(`/name?of=${sender}`)}: ${value.text}`)

await ann.call("Room", "tea", "remove", { member: bobId })
await until(bob, async () => !await bob.room("chat/tea"))
console.log("bob was removed")
await Promise.all([ann.close(), bob.close()])
