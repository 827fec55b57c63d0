// A chat server whose rooms include the clients of all its instances. Usage: node server.mjs PORT
import { createServer } from "node:http";
import { connect } from "ayder";
import { Server } from "socket.io";
import { createAdapter } from "./adapter.mjs";

const http = createServer();
const io = new Server(http, { adapter: createAdapter(connect()) });

io.on("connection", (socket) => {
  const room = String(socket.handshake.query.room);
  socket.join(room);
  socket.on("say", (message) => io.to(room).emit("said", message));
  socket.on("count", async () => {
    const members = await io.in(room).fetchSockets().catch(console.error);
    socket.emit("counted", members?.length);
  });
});

http.listen(Number(process.argv[2]), "127.0.0.1", () => console.log(`http://127.0.0.1:${http.address().port}`));
process.once("SIGTERM", () => io.close());
