// Producer stores each line of standard input as one record, and prints its partition and offset.
package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"io"
	"log"
	"net/url"
	"os"
)

type position struct {
	Partition int   `json:"partition"`
	Offset    int64 `json:"offset"`
}

func produce(ctx context.Context, client *Client, topic string, value []byte) (position, error) {
	// Every retry has the same key, so the record is stored only once.
	key := make([]byte, 16)
	if _, err := rand.Read(key); err != nil {
		return position{}, err
	}
	query := url.Values{"idempotency_key": {hex.EncodeToString(key)}}
	var stored position
	err := client.Post(ctx, "/broker/topics/"+url.PathEscape(topic)+"/produce", query, value, &stored)
	return stored, err
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: producer TOPIC")
	}
	client, input := NewClient(), bufio.NewReader(os.Stdin)
	for {
		line, err := input.ReadBytes('\n')
		if err != nil && err != io.EOF {
			log.Fatal(err)
		}
		if len(line) == 0 {
			return
		}
		stored, err := produce(context.Background(), client, os.Args[1], bytes.TrimSuffix(line, []byte("\n")))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("partition %d, offset %d\n", stored.Partition, stored.Offset)
	}
}
