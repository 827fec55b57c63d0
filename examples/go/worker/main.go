// Worker processes the jobs of a queue one at a time, until SIGINT or SIGTERM.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/url"
	"os"
	"os/signal"
	"syscall"
	"time"

	"example/ayder"
)

var (
	lease    = milliseconds("LEASE_MS", "30000")
	workTime = milliseconds("WORK_MS", "0")
)

// handle stands in for your own work. ctx is cancelled if the lease is lost.
func handle(ctx context.Context, value []byte) error {
	if len(value) == 0 {
		return errors.New("the job is empty")
	}
	if !ayder.Pause(ctx, workTime) {
		return ctx.Err()
	}
	_, err := fmt.Printf("%s\n", value)
	return err
}

type job struct {
	Receipt string `json:"receipt"`
	Value   []byte `json:"value_b64"`
}

type queue struct {
	client *ayder.Client
	path   string
}

type fields map[string]any

// send acts on a job's lease. It logs a failure, after which the job is either finished already or will be redelivered.
func (q queue) send(ctx context.Context, action string, j job, body fields) bool {
	body["receipts"] = []string{j.Receipt}
	encoded, err := json.Marshal(body)
	if err == nil {
		err = q.client.Post(ctx, q.path+"/"+action, nil, encoded, &struct{}{})
	}
	if err != nil && ctx.Err() == nil {
		log.Printf("%s: %v", action, err)
	}
	return err == nil
}

// keepLease returns when ctx is cancelled or the lease cannot be extended.
func (q queue) keepLease(ctx context.Context, j job) {
	for ayder.Pause(ctx, lease/3) {
		if !q.send(ctx, "extend", j, fields{"lease_ms": lease.Milliseconds()}) {
			return
		}
	}
}

func (q queue) run(j job) {
	log.Print("job started")
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		q.keepLease(ctx, j)
		cancel()
	}()
	err := handle(ctx, j.Value)
	cancel()
	if err != nil {
		log.Printf("job failed: %v", err)
		q.send(context.Background(), "nack", j, fields{"reason": fmt.Sprintf("%.1024s", err)})
		return
	}
	q.send(context.Background(), "ack", j, fields{})
}

func (q queue) work(stop context.Context) error {
	// The poll is short and is never interrupted, because its response may already hold a leased job.
	query := url.Values{"limit": {"1"}, "wait_ms": {"1000"}, "lease_ms": {fmt.Sprint(lease.Milliseconds())}, "encoding": {"b64"}}
	for stop.Err() == nil {
		var received struct {
			Messages []job `json:"messages"`
		}
		if err := q.client.Post(stop, q.path+"/receive", query, nil, &received); err != nil {
			var failure *ayder.Error
			if !errors.As(err, &failure) || !failure.Temporary() {
				return err
			}
			log.Printf("receive: %v", err)
			ayder.Pause(stop, failure.RetryAfter)
			continue
		}
		for _, j := range received.Messages {
			if stop.Err() == nil {
				q.run(j)
			} else {
				q.send(context.Background(), "release", j, fields{})
			}
		}
	}
	return nil
}

func milliseconds(name, fallback string) time.Duration {
	duration, err := time.ParseDuration(ayder.Getenv(name, fallback) + "ms")
	if err != nil {
		log.Fatalf("%s: %v", name, err)
	}
	return duration
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: worker TOPIC GROUP")
	}
	stop, restoreSignals := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	go func() {
		<-stop.Done()
		restoreSignals() // a second signal ends the process at once
	}()
	path := "/broker/queue/" + url.PathEscape(os.Args[1]) + "/" + url.PathEscape(os.Args[2])
	if err := (queue{ayder.NewClient(), path}).work(stop); err != nil {
		log.Fatalf("receive: %v", err)
	}
}
