// A Socket.IO adapter that connects servers through a topic. Each server reads every record, so there is no group.
import notepack from "notepack.io";
import { ClusterAdapterWithHeartbeat } from "socket.io-adapter";

export function createAdapter(ayder, topic = "socket.io") {
  return class extends ClusterAdapterWithHeartbeat {
    #producer = ayder.producer(topic);
    #stop = new AbortController();

    init() {
      this.#follow(); // Socket.IO would hide the error of a returned promise, such as that of a wrong token
    }

    async #follow() {
      const records = await ayder.read(topic, { start: "latest", follow: true, key: this.nsp.name, signal: this.#stop.signal });
      super.init(); // this greets the other servers, so the read must have its position before they answer
      for await (const record of records) this.onMessage(notepack.decode(record.value));
    }

    async doPublish(message) {
      try {
        const { offset } = await this.#producer.send(notepack.encode(message), { key: this.nsp.name }); // one key, one order
        return String(offset);
      } catch (error) {
        console.error(`the other servers may have missed a message: ${error.message}`);
        this.#producer = ayder.producer(topic); // a producer stops after a long outage
        throw error;
      }
    }

    async doPublishResponse(_requester, response) {
      await this.doPublish(response);
    }

    close() {
      super.close();
      this.#stop.abort();
    }
  };
}
